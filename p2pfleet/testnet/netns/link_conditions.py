"""The latency, packet loss and bandwidth of a link."""

from typing import Annotated

import msgspec
from msgspec import Meta

MTU_FAIR = 32_000
MTU_FOUL = 1_500

Delay = Annotated[float, Meta(ge=0, le=10_000)]


class LinkConditions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The conditions of a host's link, in each direction.

    A packet takes ``latency_ms`` plus a uniform delay of up to ``jitter_ms``, without reordering,
    and is lost with probability ``loss``. ``bandwidth_mbit`` is in 10^6 bit/s (0: unlimited). A
    path has two links: with ``latency_ms`` 50 on one and 0 on the other, a ping takes 100 ms.
    """

    latency_ms: Delay = 0.0
    jitter_ms: Delay = 0.0
    loss: Annotated[float, Meta(ge=0, le=1)] = 0.0
    bandwidth_mbit: Annotated[float, Meta(ge=0, le=100_000)] = 0.0

    @property
    def mtu(self) -> int:
        """The largest packet, in bytes.

        Large packets are cheaper to forward, but a lossy or narrow link needs a realistic size,
        because TCP reacts per packet.
        """
        return MTU_FOUL if self.loss or self.bandwidth_mbit else MTU_FAIR


CLEAR = LinkConditions()
