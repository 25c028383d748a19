"""The names that volunteers have told this node (``protocol/projects.md``)."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

import trio

from p2pfleet.adapters.store import JsonFile
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.core.model.notes import Note
from p2pfleet.core.wire.messages import DisplayName
from p2pfleet.node.data_dir import folder_option

HEARD_MAX = 4096
KEPT_MAX = 16_384


def names_file(folder: Path) -> JsonFile[dict[str, str]]:
    """Return the saved names of the node in ``folder``, by peer id."""
    advice = "Delete it; volunteers tell their names again when they connect."
    return JsonFile(folder / "names.json", {}, advice, dict[str, DisplayName])


def machine_names_file(folder: Path) -> JsonFile[dict[str, str]]:
    """Return where each worker of a closed network last ran, by peer id. No page shows that."""
    advice = "Delete it; workers tell their machines' names again when they connect."
    return JsonFile(folder / "worker-names.json", {}, advice, dict[str, DisplayName])


def note_on_workers(folder: Path, members: Iterable[PeerId]) -> list[Note]:
    """Name those ``members`` that run as workers. Only the owner can say that they are hers."""
    found = sorted(machine_names_file(folder).load().keys() & map(peer_text, members))
    text = (
        f"the rows of {len(found):,} of the workers need a second vote. If they are your own "
        "machines, name them or their invitation: p2pfleet network members workers "
        f"{found[0] if len(found) == 1 else 'WHO...'}{folder_option(folder)}"
    )
    return [Note(text)] if found else []


class Names:
    """Keeps the names of peers that ``earned`` credit in ``names.json``, and the others in memory.

    The two have separate limits, so that new keys cannot displace those who worked. ``earned``
    blocks; ``here`` says whether a peer is connected.
    """

    def __init__(
        self, folder: Path, earned: Callable[[PeerId], bool], here: Callable[[PeerId], bool]
    ) -> None:
        self.hidden: frozenset[PeerId] = frozenset()
        """The banned peers, whose names are not shown."""
        self._file = names_file(folder)
        self._machines_file, self._machines = machine_names_file(folder), dict[str, str]()
        self._earned = earned
        self._here = here
        self._heard: dict[PeerId, str] = {}
        self._kept: dict[PeerId, str] = {}
        self._saved: dict[str, str] = {}
        self._saving = trio.Lock()

    async def load(self) -> None:
        """Read the saved names. Raises :class:`P2pfleetError` if the file is damaged."""
        self._saved = await trio.to_thread.run_sync(self._file.load)
        self._machines = await trio.to_thread.run_sync(self._machines_file.load)
        for peer, name in self._saved.items():
            with suppress(Malformed):
                self._kept[parse_peer(peer)] = name

    def view(self, hidden: bool = False) -> dict[str, str]:
        """Return the names by peer id; with ``hidden``, those of banned peers too."""
        known = sorted((self._heard | self._kept).items())
        return {peer_text(peer): name for peer, name in known if hidden or peer not in self.hidden}

    def take(self, peer: PeerId, name: str) -> None:
        """Note a peer's name; an empty one withdraws it."""
        table = self._kept if peer in self._kept else self._heard
        table.pop(peer, None)
        if name := " ".join(name.split()):
            table[peer] = name
        self._limit(self._heard, HEARD_MAX)

    async def keep_machine(self, peer: PeerId, name: str) -> None:
        """Save the name of a member's machine. Raises :class:`P2pfleetError`."""
        if self._machines.get(peer_text(peer)) != name:
            known = dict([*self._machines.items(), (peer_text(peer), name)][-HEARD_MAX:])
            await trio.to_thread.run_sync(self._machines_file.save, known)
            self._machines = known

    async def save(self) -> None:
        """Write the names of those who have earned credit by now. Raises :class:`P2pfleetError`."""
        async with self._saving:
            await self._save()

    async def save_without(self, peer: PeerId) -> None:
        """Return once the file lacks a name that ``peer`` withdrew. Raises as :meth:`save` does."""
        async with self._saving:
            if peer_text(peer) in self._saved:
                await self._save()

    async def _save(self) -> None:
        if heard := list(self._heard):
            for peer in await trio.to_thread.run_sync(lambda: list(filter(self._earned, heard))):
                if peer in self._heard:
                    self._kept[peer] = self._heard.pop(peer)
            self._limit(self._kept, KEPT_MAX)
        kept = {peer_text(peer): name for peer, name in self._kept.items()}
        if kept != self._saved:
            await trio.to_thread.run_sync(self._file.save, kept)
            self._saved = kept

    def _limit(self, table: dict[PeerId, str], most: int) -> None:
        while len(table) > most:
            del table[next((peer for peer in table if not self._here(peer)), next(iter(table)))]
