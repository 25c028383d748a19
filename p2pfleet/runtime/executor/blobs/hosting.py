"""Pass a job's model and inputs through a project's host (``protocol/hosts.md``).

A host downloads them while it opens the job, and meanwhile tells volunteers that they are coming.
Volunteers wait for that instead of asking the publisher, whose line then carries one copy.
They pass the pieces on among themselves.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol
from weakref import WeakValueDictionary

import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import JobId, PeerId, cid_sha256
from p2pfleet.core.model.job import BlobRef, UnitTable
from p2pfleet.core.rules.custody import step_ms
from p2pfleet.core.wire.inputs import COMING, InputsRequest
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.bulk import BlobNotFound, InputPeers, Swarm, WrongBlob
from p2pfleet.runtime.executor.cached_weights import fetch_weights
from p2pfleet.runtime.executor.input_cache import POLL_S
from p2pfleet.runtime.executor.inputs import pack_sizes

log = logging.getLogger(__name__)

ANSWER_S: Final = 10.0
UNHEARD_S: Final = 3.0
"""A host may learn of a job this much later than a volunteer."""

Fetch = Callable[[JobId, BlobRef, Sequence[PeerId], Swarm], Awaitable[None]]


class HostView(Protocol):
    """What the core knows of the project's hosts."""

    @property
    def is_host(self) -> bool: ...

    def connected_hosts(self) -> tuple[PeerId, ...]: ...

    def upstream(self) -> tuple[PeerId, ...]: ...

    def fellow_volunteers(self) -> Sequence[PeerId]: ...

    def will_keep(self, job_id: JobId) -> bool: ...

    def has_room(self, publisher: PeerId, length: int) -> bool: ...


class Openings:
    """Starts an :class:`Opening` for each job, and orders their downloads.

    The parts of a task open together. They must not each download the model, and a host must
    complete the first part's inputs before it begins with the next.
    """

    def __init__(self, hosts: HostView, peers: InputPeers, fetch: Fetch) -> None:
        self.hosts, self.peers, self.fetch = hosts, peers, fetch
        self._turns = WeakValueDictionary[tuple[PeerId, BlobRef | None], trio.StrictFIFOLock]()

    def turn(self, publisher: PeerId, blob: BlobRef | None) -> trio.StrictFIFOLock:
        """Return the lock for one blob of a publisher; with ``None``, for its packs."""
        return self._turns.setdefault((publisher, blob), trio.StrictFIFOLock())


class Opening:
    """The downloads of one attempt to open another publisher's job.

    The wait for a host lasts at most as long as the slowest usable line needs for the job's bytes.
    """

    def __init__(self, job: JobId, manifest: Manifest, shared: Openings) -> None:
        self._job, self._manifest, self._shared = job, manifest, shared
        self._hosts, self._peers, self._fetch = shared.hosts, shared.peers, shared.fetch
        self._began = trio.current_time()
        self._bytes = manifest.table_bytes + manifest.model_bytes + manifest.total_bytes

    def expect(self, weights: Sequence[BlobRef]) -> None:
        """Allow for the weights, which only the unit table names."""
        self._bytes += sum(ref.length for ref in weights)

    async def fetch(
        self, job: JobId, ref: BlobRef, sources: Sequence[PeerId], swarm: bool = False
    ) -> None:
        """Download a blob from a host, or else from ``sources``. Raises like ``Downloads``."""
        assert job == self._job
        async with self._shared.turn(self._manifest.publisher, ref):
            await self._download(ref, sources, swarm)

    async def _download(self, ref: BlobRef, sources: Sequence[PeerId], swarm: bool) -> None:
        coming = True
        while hosts := self._hosts.upstream():
            asked_at = trio.current_time()
            try:
                return await self._fetch(self._job, ref, hosts, self._hosts.fellow_volunteers)
            except WrongBlob as error:  # asking again would only repeat the download
                sources, swarm = [peer for peer in sources if peer not in hosts], False
                if not sources:
                    raise
                log.warning("a host's copy is damaged: %s", error)
                break
            except BlobNotFound:
                if not coming:  # this was the attempt after the host's last word
                    break
            coming = await self._is_coming() or asked_at < self._began + UNHEARD_S
            await trio.sleep_until(asked_at + POLL_S / 4)
        return await self._fetch(self._job, ref, sources, swarm)

    async def inputs_uploaded(self) -> None:
        """Wait until a host has the job's inputs, or no longer expects them."""
        while True:
            asked_at = trio.current_time()
            if not await self._is_coming():
                return
            await trio.sleep_until(asked_at + POLL_S / 4)

    async def keep_inputs(self, table: UnitTable, sources: Sequence[PeerId]) -> None:
        """As a host, download the packs. The core fetches those later that fail now."""
        if not self._hosts.has_room(self._manifest.publisher, self._manifest.total_bytes):
            return
        packs = [
            BlobRef(table.packs[number], 0, size, cid_sha256(table.packs[number]))
            for number, size in sorted(pack_sizes(table).items())
        ]
        try:
            async with self._shared.turn(self._manifest.publisher, None):
                await fetch_weights(packs, lambda ref: self._download(ref, sources, False))
        except (BlobNotFound, P2pfleetError) as error:
            log.info("job %s opens without some of its inputs: %s", self._job.hex()[:8], error)

    async def _is_coming(self) -> bool:
        if trio.current_time() > self._began + step_ms(self._bytes) / 1000:
            return False
        for host in self._hosts.upstream()[:1]:
            with trio.move_on_after(ANSWER_S):
                request = InputsRequest(self._job, (), False)
                return await self._peers.ask(host, request) == (COMING,)
        return False
