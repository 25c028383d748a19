"""The traffic port: count a node's bytes against the owner's daily limit, and reserve them."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, nullcontext

import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import Cid

Progress = Callable[[int], None]
"""Reports bytes of a reserved transfer that have moved, and so need no reservation any more."""

ROUTE_LOOK_S = 1.0


class OverBudget(P2pfleetError):
    """A transfer of ``length`` bytes does not fit into what is left of today's traffic limit."""

    def __init__(self, message: str, length: int) -> None:
        super().__init__(message)
        self.length = length


class TrafficLimit:
    """One node's view of the machine's traffic budget. This base class limits nothing.

    Lengths are those of the payload; the budget adds the overhead. Apart from :meth:`changed`,
    the methods may be called from any thread.
    """

    @property
    def offline(self) -> bool:
        """Whether the node must have no connections."""
        return False

    def may_connect(self) -> bool:
        """Whether to open a connection. Unlike :attr:`offline`, this reads the current route."""
        return not self.offline

    async def changed(self) -> None:
        """Wait until :attr:`offline` may have changed."""
        await trio.sleep_forever()

    async def while_online(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run ``work`` anew whenever the node is online, and cancel it when it goes offline."""
        while True:
            while not self.may_connect():  # at a start, no sensor has reported yet
                with trio.move_on_after(ROUTE_LOOK_S):
                    await self.changed()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(work)
                while not self.offline:
                    await self.changed()
                nursery.cancel_scope.cancel()

    def count(self, wire_bytes: int) -> None:
        """Count bytes that have moved or are about to, including their headers."""

    def sending(self, length: int) -> None:
        """Note bytes that are about to be written to a socket. :meth:`count` includes them."""

    def check(self, length: int) -> None:
        """Raise :class:`OverBudget` unless a transfer could be reserved now."""

    def reserve(self, length: int, served: Cid | None = None) -> AbstractContextManager[Progress]:
        """Set room aside for a transfer during a block. Raises :class:`OverBudget`.

        ``served`` names the blob that a peer asked for, which may have been promised.
        """
        return nullcontext(lambda moved: None)

    def promise(self, outputs: Mapping[Cid, int]) -> None:
        """Keep room for a while to serve outputs of these lengths. Raises :class:`OverBudget`."""


UNLIMITED = TrafficLimit()
