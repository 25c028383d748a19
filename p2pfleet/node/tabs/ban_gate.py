"""Keep the tabs of banned address blocks out, and know which block each visitor's key came from."""

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.subnets import block_of
from p2pfleet.ports.tabs import TabRefused

BANNED: Final = (
    "The project's owner has banned visitors from your network. That may be because of somebody "
    "else who shares it. You can ask the contact on the project's page."
)
BLOCKS_A_KEY: Final = 8


class BanGate:
    """The bans of one gateway. ``keys`` returns the visitors' keys that the node still holds."""

    def __init__(self, keys: Callable[[], Collection[PeerId]]) -> None:
        self._keys = keys
        self._banned: frozenset[str | PeerId] = frozenset()
        self._visits: dict[trio.CancelScope, tuple[PeerId, str]] = {}
        self._blocks: dict[PeerId, set[str]] = {}

    def ban(self, blocks: Collection[str], keys: Collection[PeerId]) -> None:
        """Replace the bans, and end the visits that they cover."""
        self._banned = frozenset((*blocks, *keys))
        for scope, visit in self._visits.items():
            if not self._banned.isdisjoint(visit):
                scope.cancel()

    def check(self, address: str) -> None:
        """Raise :class:`TabRefused` if the block of ``address`` is banned."""
        if block_of(address) in self._banned:
            raise TabRefused(BANNED)

    @contextmanager
    def visit(self, key: PeerId, address: str) -> Iterator[None]:
        """Serve a tab while it is not banned. Raises :class:`TabRefused` once it is."""
        block = block_of(address)
        if not self._banned.isdisjoint((key, block)):
            raise TabRefused(BANNED)
        if len(self._blocks) > 2 * len(self._keys()):
            self._prune()
        if len(self._blocks.setdefault(key, set())) < BLOCKS_A_KEY:
            self._blocks[key].add(block)
        with trio.CancelScope() as scope:
            self._visits[scope] = (key, block)
            try:
                yield
            finally:
                del self._visits[scope]
        if scope.cancelled_caught:
            raise TabRefused(BANNED)

    def tabs(self) -> Counter[str]:
        """Count the connected tabs by block."""
        return Counter(block for _, block in self._visits.values())

    def keys_by_block(self) -> dict[str, list[PeerId]]:
        """Return the keys of each block's connected and recent tabs, the oldest first."""
        self._prune()
        found: dict[str, list[PeerId]] = {}
        for key, blocks in self._blocks.items():
            for block in blocks:
                found.setdefault(block, []).append(key)
        return found

    def _prune(self) -> None:
        held = self._keys()
        self._blocks = {key: blocks for key, blocks in self._blocks.items() if key in held}
