"""The nodes that one dashboard shows: that of a data folder, and those of a testnet."""

from __future__ import annotations

import signal
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

import psutil

from p2pfleet.core.errors import usage_error
from p2pfleet.node.signals import Interruptions
from p2pfleet.testnet.cluster import LocalNetwork, NodeRecord
from p2pfleet.testnet.processes import is_alive
from p2pfleet.ui.reader import NodeReader

OWN: Final = "own"
SIGNALS: Final = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP, "thaw": signal.SIGCONT}


@dataclass(frozen=True)
class Member:
    """One node. ``record`` is its entry in the testnet, if it belongs to one."""

    key: str
    name: str
    reader: NodeReader
    record: NodeRecord | None = None

    def process_state(self) -> Literal["running", "frozen", "stopped"] | None:
        """Return the state of a testnet node's process; ``None`` for another node."""
        if self.record is None:
            return None
        process = self.record.process
        with suppress(psutil.Error):
            if process is not None and is_alive(process):
                frozen = psutil.Process(process.pid).status() == psutil.STATUS_STOPPED
                return "frozen" if frozen else "running"
        return "stopped"


class Fleet:
    """``folder`` is the user's own node; beside a ``testnet``, the one that publishes to it."""

    def __init__(self, folder: Path | None, testnet: LocalNetwork | None = None) -> None:
        self.testnet = testnet
        self._folder = folder
        self._readers: dict[Path, NodeReader] = {}
        self._lock = threading.Lock()

    def members(self) -> list[Member]:
        """Return the nodes, publishers first."""
        with self._lock:
            found = []
            if self._folder is not None:
                name = "this node" if self.testnet is None else "publisher"
                found.append(Member(OWN, name, self._reader(self._folder)))
            if self.testnet is not None:
                self.testnet.reload()
                for node in sorted(self.testnet.nodes, key=lambda node: not node.publisher):
                    name = "publisher" if node.publisher else f"node {node.number}"
                    reader = self._reader(self.testnet.folder(node.number))
                    found.append(Member(str(node.number), name, reader, node))
            return found

    def member(self, key: str | None) -> Member:
        """Return the node ``key``, by default the first. Raises :class:`P2pfleetError`."""
        for member in self.members():
            if not key or key == member.key:
                return member
        raise usage_error(f"there is no node {key!r}.", "Choose another one.")

    def control(self, key: str | None, action: str) -> None:
        """Kill, freeze, thaw or restart a testnet node. Raises :class:`P2pfleetError`."""
        record = self.member(key).record
        if self.testnet is None or record is None:
            raise usage_error(
                "only the nodes of a testnet can be killed, frozen or restarted.",
                "Start the dashboard with --testnet DIR.",
            )
        with self._lock:
            if action == "restart":
                self.testnet.restart(record.number, Interruptions())
            else:
                self.testnet.signal(record.number, SIGNALS[action])

    def _reader(self, folder: Path) -> NodeReader:
        if folder not in self._readers:
            self._readers[folder] = NodeReader(folder)
        return self._readers[folder]
