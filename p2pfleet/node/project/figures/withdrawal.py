"""Track which nodes may still have this volunteer's name (``protocol/projects.md``)."""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

import trio

from p2pfleet.adapters.store import JsonFile
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.rules.hosts import hosts_in
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.messages import Description
from p2pfleet.ports.replies.node import ProjectNotice

FILE: Final = "name-told.json"


def holders_file(folder: Path) -> JsonFile[list[str]]:
    """Return the peer ids of the nodes that may have the name of the volunteer in ``folder``."""
    advice = "Delete it. The node then cannot tell you where a withdrawn name is still shown."
    return JsonFile(folder / FILE, [], advice, list[str])


def page_servers(project: Description) -> dict[PeerId, str]:
    """Return the URL of the page that each node provides with figures."""
    pages = dict(hosts_in(project.addresses))
    return pages if project.page in pages.values() else {project.owner: project.page, **pages}


def remedy(project: Description, me: PeerId) -> str:
    """Say whom to ask to hide a name."""
    return (
        f"Ask {project.contact or 'the owner of the project'} to hide it, which "
        f"'p2pfleet project ban {peer_text(me)}' does."
    )


class NameHolders:
    """The readers that were told the name, or may have been, and have not dropped it since."""

    def __init__(self, folder: Path, node: Node) -> None:
        self._file, self._node = holders_file(folder), node
        self._saved: list[str] | None = None
        self._dropped: set[PeerId] = set()
        self._holders: set[PeerId] = set()

    def dropped(self, peer: PeerId) -> None:
        """Note that a reader has confirmed an empty name."""
        if not self._node.display_name and peer in self._node.consent.name_readers:
            self._dropped.add(peer)

    def assume_told(self) -> None:
        """Take it that all readers have the name."""
        self._holders |= self._node.consent.name_readers - {self._node.me}

    async def update(self) -> None:
        """Follow the name and the readers' answers. Raises :class:`P2pfleetError`."""
        node, readers = self._node, self._node.consent.name_readers
        if not readers:
            return
        if self._saved is None:
            self._saved = await trio.to_thread.run_sync(self._file.load)
            self._holders |= {peer for peer in readers if peer_text(peer) in self._saved}
        if node.display_name:
            self.assume_told()
        else:
            self._holders -= self._dropped
        self._dropped.clear()
        self._holders &= readers
        if (holders := self.peers()) != self._saved:
            await trio.to_thread.run_sync(self._file.save, holders)
            self._saved = holders

    def any_of(self, peers: Iterable[PeerId]) -> bool:
        """Whether one of ``peers`` is a holder."""
        return not self._holders.isdisjoint(peers)

    def peers(self) -> list[str]:
        """Return the ids of the holders, sorted."""
        return sorted(map(peer_text, self._holders))

    def pages(self) -> list[str]:
        """Return the pages that may show the name."""
        known = self._node.consent.description
        servers = {} if known is None else page_servers(known.description)
        return sorted({page for peer, page in servers.items() if peer in self._holders})

    def notices(self) -> list[ProjectNotice]:
        """Tell the user of a withdrawn name that a page may still show."""
        known, pages = self._node.consent.description, self.pages()
        if known is None or self._node.display_name or not pages:
            return []
        return [
            {
                "kind": "name",
                "project": known.description.name,
                "text": f"Your former name stays on {' and '.join(pages)} until this node "
                "reaches the machine behind it.",
                "remedy": remedy(known.description, self._node.me),
            }
        ]
