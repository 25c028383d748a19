"""Answer the questions on jobs and reputations for a data folder in which no node runs.

The answers come from a node's own code, and so equal a node's. That code gets a core which was
restored from a copy of the store, and whose effects are dropped. It takes no lock, contacts nobody
and computes nothing, so a node may start in the folder at any time.
"""

import threading
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import trio

from p2pfleet.adapters.control.server import Method
from p2pfleet.adapters.store.folder_reader import FolderCopy, StoredBlobs
from p2pfleet.core import events as ev
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.node import Node
from p2pfleet.node.data_dir import DEFAULT_NETWORK, remembered_network
from p2pfleet.node.jobs.job_views import JobViews
from p2pfleet.node.methods.reputation import ReputationMethods
from p2pfleet.node.project.owner.names import names_file
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.restore import restore
from p2pfleet.node.rpc import rpc_methods
from p2pfleet.ports.bulk import Packs
from p2pfleet.publishing.records.job_note import SUBMITTED
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.crypto.signing import Signer
from p2pfleet.runtime.disk import DiskWatch
from p2pfleet.runtime.driver import Driver

_WRITTEN = ("node.sqlite", "node.sqlite-wal", SUBMITTED)


class _InertDriver(Driver):
    """Gives events to a core, and performs none of its effects."""

    def __init__(self, node: Node, clock: SystemClock) -> None:
        self.node, self._clock, self._disk = node, clock, DiskWatch()

    async def submit(self, event: ev.Event) -> None:
        self.node.handle(event, Millis(self._clock.monotonic_ms()))

    async def durable(self) -> None:
        pass


class StoredNode:
    """A ``BlockingLink`` for any thread. It reads the ``folder`` again when that has changed."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._copy = folder, FolderCopy(folder)
        self._lock = threading.Lock()
        self._stamps: object = None
        self._methods: dict[str, Method] = {}

    def call(self, method: str, /, **params: Any) -> object:
        """Answer a method of ``JobViews`` or ``ReputationMethods``. Raises as a node does."""
        with self._lock:
            if (stamps := [_stamp(self._folder / one) for one in _WRITTEN]) != self._stamps:
                self.close()
                self._methods, self._stamps = trio.run(self._load), stamps
            return trio.run(self._methods[method], params)

    def close(self) -> None:
        """Delete the copy."""
        self._copy.close()
        self._copy, self._stamps = FolderCopy(self._folder), None

    async def _load(self) -> dict[str, Method]:
        folder, store, clock = self._folder, self._copy.store, SystemClock()
        network, signer = remembered_network(folder) or DEFAULT_NETWORK, _key_or_stranger(folder)
        consent = Consent(Capability("C", bytes(8), "0.0.0"), owner=network.parameters.owner)
        node = Node.create(signer.peer, network.id, 0, ("publisher",), consent, network.terms)
        driver = _InertDriver(node, clock)
        await driver.submit(ev.Started(0, clock.wall_ms(), "", (), bytes(32)))
        await restore(driver.submit, store, network, node.me, folder / SUBMITTED, with_frames=False)
        packs = cast("Packs", StoredBlobs(self._copy))
        jobs = JobViews(folder, driver, store, packs, clock, signer.job_secret)
        services = jobs, ReputationMethods(jobs, names_file(folder).load)
        return rpc_methods(services, jobs.find_job, folder)


def _key_or_stranger(folder: Path) -> Signer:
    """Without their key, a folder's open jobs count as interrupted, as they do for a node."""
    with suppress(P2pfleetError):
        return folder_key(folder, existing=True)
    return Signer(bytes(32))


def _stamp(path: Path) -> tuple[int, int] | None:
    with suppress(OSError):
        return (found := path.stat()).st_mtime_ns, found.st_size
    return None
