"""The nodes that one dashboard shows: those of a data folder's projects, and of a testnet."""

import functools
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.config.node_file import default_data_dir
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.model.ids import peer_text
from p2pfleet.local.cache import local_publisher_of, local_publishers
from p2pfleet.local.cars import car_view
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.local.testnet_file import NodeRecord, ProcessState
from p2pfleet.node.data_dir import DEFAULT_NETWORK, remembered_network
from p2pfleet.node.project.description import PROJECT_FILE, read_project
from p2pfleet.node.project.folders import project_folders
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.signals import Interruptions
from p2pfleet.ports.replies.node import STATUS
from p2pfleet.system.signals import FREEZE, KILL, THAW
from p2pfleet.ui.example_job import OwnPublisher, publish_example
from p2pfleet.ui.reader import NodeReader

OWN: Final = "own"
SIGNALS: Final = {"kill": KILL, "freeze": FREEZE, "thaw": THAW}
CONTROLS: Final = (*SIGNALS, "restart", "drive", "park")


@dataclass(frozen=True)
class Member:
    """One node. ``record`` is its entry in the testnet, if it belongs to one.

    ``home`` is the data folder that ``p2pfleet run`` takes to start it. ``network`` is the id of
    the project, and is empty without one and in a testnet.
    """

    key: str
    name: str
    reader: NodeReader
    home: Path
    record: NodeRecord | None = None
    network: str = ""

    @property
    def testnet_peer(self) -> str:
        """The peer id of a testnet's node or publisher, running or not; empty before its start."""
        if self.record is not None:
            return self.record.peer
        with suppress(P2pfleetError):
            return _peer_in(self.home)
        return ""

    @property
    def is_car(self) -> bool:
        """Whether it is one of a testnet's cars."""
        return self.record is not None and self.record.car

    def is_present(self) -> bool:
        """Whether a testnet's node runs and, if it is a car, is at home."""
        status = self.reader.read(STATUS, 1) if self.process_state() == "running" else None
        car = car_view(status) if status and self.is_car else None
        return status is not None and (car is None or car["place"] == "parked")

    def process_state(self) -> ProcessState | None:
        """Return the state of a testnet node's process; ``None`` for another node."""
        return None if self.record is None else self.record.process_state(self.home)


class Fleet:
    """``folder`` is the user's data folder; beside a ``testnet``, the one that publishes to it.

    Attributes:
        ends_nodes: The testnet ends together with the dashboard.
    """

    def __init__(self, folder: Path | None, testnet: LocalNetwork | None = None) -> None:
        self.testnet, self.ends_nodes = testnet, False
        self._folder = folder
        self._readers: dict[tuple[Path, str], NodeReader] = {}
        self._lock = threading.Lock()
        self._publishing, self._controlling = threading.Lock(), threading.Lock()
        self._own = OwnPublisher(folder, testnet.network_file) if folder and testnet else None

    def members(self) -> list[Member]:
        """Return the nodes, publishers first."""
        with self._lock:
            found = []
            if self._folder is not None and self.testnet is None:
                found = self._projects(self._folder)
            elif self._folder is not None:
                found.append(Member(OWN, "publisher", self._reader(self._folder), self._folder))
            if self.testnet is not None:
                if not self._controlling.locked():  # a restart takes seconds, and updates the list
                    self.testnet.reload()
                for node in sorted(self.testnet.nodes, key=lambda node: not node.publisher):
                    reader = self._reader(self.testnet.folder(node.number))
                    found.append(Member(str(node.number), node.label, reader, reader.folder, node))
            return found

    def member(self, key: str | None) -> Member:
        """Return the node ``key``, by default the first. Raises :class:`P2pfleetError`."""
        for member in self.members():
            if not key or key == member.key:
                return member
        raise usage_error(f"there is no node {key!r}.", "Choose another one.")

    def viewed(self, key: str | None) -> Member:
        """Return the node ``key``, or the first if its project was left while a page showed it."""
        known = self.testnet is not None or any(key == one.key for one in self.members())
        return self.member(key if known else None)

    def local_readers(self) -> list[NodeReader]:
        """Return the publishers of ``--local``, which belong to the default data folder's user."""
        shown = self.testnet is None and self._folder == default_data_dir()
        with self._lock:
            return [self._reader(folder) for folder in (local_publishers() if shown else ())]

    def local_reader(self, job: str) -> NodeReader | None:
        """Return the one of :meth:`local_readers` that has the job whose id begins so."""
        folder = local_publisher_of(job) if job else None
        return next((one for one in self.local_readers() if one.folder == folder), None)

    def control(self, key: str | None, action: str) -> None:
        """Apply one of ``CONTROLS`` to a testnet node. Raises :class:`P2pfleetError`."""
        record = self.member(key).record
        if self.testnet is None or record is None:
            raise usage_error(
                "only the nodes of a testnet can be killed, frozen, restarted or moved.",
                "Start the dashboard with --testnet DIR.",
            )
        with self._controlling:
            if action == "restart":
                self.testnet.restart(record.number, Interruptions())
            elif action == "drive":
                self.testnet.drive(record.number)
            elif action == "park":
                self.testnet.park(record.number)
            else:
                self.testnet.signal(record.number, SIGNALS[action])

    def publish(self) -> str:
        """Publish an example job on the testnet, and return its id. Starts a stopped publisher.

        Raises:
            P2pfleetError: There is no testnet or publisher, or the job cannot be published.
        """
        first, *_ = members = self.members()
        if self.testnet is None or not (first.record is None or first.record.publisher):
            raise usage_error(
                "the example job can be published only on a testnet that has a publisher.",
                "Start the dashboard with --testnet DIR.",
            )
        with self._publishing:
            if self._own is not None:
                self._own.start()
            elif first.process_state() == "stopped":
                self.control(first.key, "restart")
            nodes = [one.record for one in members if one.record and one.is_present()]
            volunteers = [node for node in nodes if not node.publisher]
            return publish_example(self.testnet, first.home, volunteers)

    def close(self) -> None:
        """Close the readers, and stop the publisher that :meth:`publish` has started."""
        for reader in list(self._readers.values()):
            reader.close()
        if self._own is not None:
            self._own.stop()

    def _projects(self, home: Path) -> list[Member]:
        found = []
        for folder in dict.fromkeys([home, *project_folders(home)]):
            network, name = _described(folder, _stamps(folder))
            key = OWN if folder == home else folder.name
            joined = "" if network == DEFAULT_NETWORK.id.hex() else network
            found.append(Member(key, name, self._reader(folder, network), home, None, joined))
        return found

    def _reader(self, folder: Path, network: str = "") -> NodeReader:
        """Return a cache for each network: when a project is left, another takes its folder."""
        if (folder, network) not in self._readers:
            self._readers[folder, network] = NodeReader(folder)
        return self._readers[folder, network]


@functools.lru_cache(maxsize=8)
def _peer_in(folder: Path) -> str:
    return peer_text(folder_key(folder, existing=True).peer)


def _stamps(folder: Path) -> tuple[tuple[int, int], ...]:
    found = []
    for name in (NETWORK_FILE, PROJECT_FILE):
        with suppress(OSError):
            about = (folder / name).stat()
            found.append((about.st_ino, about.st_mtime_ns))
    return tuple(found)


@functools.lru_cache(maxsize=64)
def _described(folder: Path, _stamps: object) -> tuple[str, str]:
    """Return the id and the name of a folder's project. The node reports a damaged file."""
    identity, name = "", folder.name
    with suppress(P2pfleetError):
        if (network := remembered_network(folder)) is not None:
            identity, name = network.id.hex(), network.parameters.name
        if (project := read_project(folder)) is not None:
            name = project.description.name
    return identity, name
