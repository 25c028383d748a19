"""Bandwidth: each machine's line, shared among its transfers and messages.

Transfers share a direction of a line equally (processor sharing), and a transfer ends when both the
sender's uplink and the receiver's downlink have carried it. Messages are short, so they go first,
in order, and transfers get the time that is left.
"""

import heapq
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from p2pfleet.sim.kernel import Kernel

BYTES_A_MS = 125
"""One Mbit/s."""
PACKET_BYTES = 66
"""The Ethernet, IP and TCP headers of a packet, which is also the size of an acknowledgement."""
SEGMENT_BYTES = 1_448
FRAMING_BYTES = 32
"""What Noise, yamux and the length prefix add to a message."""
ACKNOWLEDGEMENTS = "acknowledgements"
_ROUNDING = 1e-6


@dataclass(slots=True, eq=False)
class Flow:
    """Work on a :class:`Shared` resource. It is done when the resource's ``level`` is ``until``."""

    amount: float
    until: float
    done: Callable[[], None] | None
    ended: bool = False


class Shared:
    """A resource that does ``rate`` work a millisecond, and at most ``most`` for one flow.

    ``served`` is the work done so far, without that of the ``count`` flows in progress.
    """

    def __init__(self, kernel: Kernel, rate: float, most: float = math.inf) -> None:
        self.kernel, self.rate, self.most = kernel, rate, most
        self.served = 0.0
        self._level = 0.0  # the work that a flow would have had if it had always been there
        self._flows: list[tuple[float, int, Flow]] = []
        self.count = self._added = 0
        self._urgent_ms = self._urgent_until = self._spare_ms = 0.0
        self._wake_at: int | None = None

    def urgent(self, amount: float) -> float:
        """Do work ahead of all flows; return the milliseconds until it is done."""
        now, ms = self.kernel.now, amount / self.rate
        self.served += amount
        self._urgent_ms += ms
        until = self._urgent_until
        self._urgent_until = until = (until if until > now else now) + ms
        return until - now

    def add(self, amount: float, done: Callable[[], None] | None = None) -> Flow:
        """Start a flow, and call ``done`` when it ends."""
        self._advance()
        flow = Flow(amount, self._level + amount, done)
        self.count += 1
        self._added += 1
        heapq.heappush(self._flows, (flow.until, self._added, flow))
        self._plan()
        return flow

    def cancel(self, flow: Flow) -> float:
        """End a flow without calling it back; return the work that it had."""
        if flow.ended:
            return flow.amount
        self._advance()
        flow.amount -= max(0.0, flow.until - self._level)
        self._end(flow)
        self._plan()
        return flow.amount

    def _end(self, flow: Flow) -> None:
        flow.ended, flow.done = True, None
        self.count -= 1
        self.served += flow.amount

    def _advance(self) -> None:
        now = self.kernel.now
        spare_ms = max(now, self._urgent_until) - self._urgent_ms
        if self.count:
            self._level += (spare_ms - self._spare_ms) * min(self.most, self.rate / self.count)
        self._spare_ms = spare_ms

    def _plan(self) -> None:
        flows = self._flows
        while flows and flows[0][2].ended:
            heapq.heappop(flows)
        if flows:
            ms = (flows[0][0] - self._level) / min(self.most, self.rate / self.count)
            now = self.kernel.now
            at = max(now + 1, math.ceil(max(now, self._urgent_until) + ms - _ROUNDING))
            if self._wake_at is None or at < self._wake_at:
                self._wake_at = at
                self.kernel.at(at, self._wake, at)

    def _wake(self, at: int) -> None:
        if at != self._wake_at:
            return
        self._wake_at = None
        self._advance()
        flows = self._flows
        while flows and flows[0][0] <= self._level + _ROUNDING * self.rate:
            flow = heapq.heappop(flows)[2]
            if not flow.ended:
                done = flow.done
                self._end(flow)
                if done is not None:
                    done()
        self._plan()


class Line:
    """A machine's connection to the internet. ``sent`` and ``received`` count bytes by kind.

    With ``headers``, bulk data pays for the headers and acknowledgements of its packets. Between
    network namespaces it does not, since the kernel passes large segments whole.
    """

    def __init__(self, kernel: Kernel, up_mbit: float, down_mbit: float, headers: bool) -> None:
        self.up = Shared(kernel, up_mbit * BYTES_A_MS)
        self.down = Shared(kernel, down_mbit * BYTES_A_MS)
        self.header_share = PACKET_BYTES / SEGMENT_BYTES if headers else 0.0
        self.sent: Counter[str] = Counter()
        self.received: Counter[str] = Counter()

    def message(self, to: Line, size: int, kind: str = "messages") -> int:
        """Send a message, and its acknowledgement back; return the milliseconds that it waits."""
        to.packets(self, PACKET_BYTES, ACKNOWLEDGEMENTS)
        headers = FRAMING_BYTES + PACKET_BYTES + int(size * self.header_share)
        return self.packets(to, size + headers, kind)

    def packets(self, to: Line, size: int, kind: str) -> int:
        """Send ``size`` bytes ahead of the transfers; return the milliseconds that they wait."""
        self.sent[kind] += size
        to.received[kind] += size
        return int(max(self.up.urgent(size), to.down.urgent(size)))


class Transfer:
    """Bulk data on its way from one line to another."""

    def __init__(
        self, source: Line, target: Line, size: int, kind: str, done: Callable[[], None]
    ) -> None:
        self._source, self._target, self._kind = source, target, kind
        self._done: Callable[[], None] | None = done
        size += int(size * source.header_share)
        self._up = source.up.add(size, self._carried)
        self._down = target.down.add(size, self._carried)

    def _carried(self) -> None:
        done = self._done
        if self._up.ended and self._down.ended and done is not None:
            self.stop()
            done()

    def stop(self) -> None:
        """End the transfer, and count the bytes that have arrived. Idempotent."""
        if self._done is None:
            return
        self._done = None
        source, target = self._source, self._target
        size = int(min(source.up.cancel(self._up), target.down.cancel(self._down)))
        source.sent[self._kind] += size
        target.received[self._kind] += size
        target.packets(source, int(size * source.header_share / 2), ACKNOWLEDGEMENTS)
