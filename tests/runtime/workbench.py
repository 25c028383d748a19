"""A executor on a bench: real packs, fake sandboxes, and whatever it answers in a channel."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import trio

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.effects import OpenJob
from p2pfleet.core.events import Event, InputsKnown, JobOpened
from p2pfleet.core.model.ids import Digest, JobId, NetworkId, PeerId, cid_of, sha256
from p2pfleet.core.model.job import BlobRef, Exact, FixedQuorum, PrivateTable, UnitInput, UnitTable
from p2pfleet.core.model.needs import DEFAULT_ACCEPTS
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.bulk import BlobNotFound, PartialBlob
from p2pfleet.ports.sandbox import DeclaredOutput
from p2pfleet.runtime.executor.executor import Executor
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.worker_pool import WorkerPool
from p2pfleet.sandbox.faulty import FaultySandbox
from tests.runtime.fake_sandbox import LIMITS, FakeSandbox

JOB = JobId(b"\7" * 32)
ME = PeerId(b"\5" * 32)
PUBLISHER = PeerId(b"\2" * 32)
NETWORK = NetworkId(b"\1" * 32)
MODEL = b"a model, as far as the node knows"
DECLARED = (DeclaredOutput("y", "float32", (1,)),)


class Peers:
    """Who has blobs to give: those of ``shelf``; ``silent`` ones never finish."""

    def __init__(self, shelf: tuple[bytes, ...] = ()) -> None:
        self.shelf = {sha256(data): data for data in shelf}
        self.silent: set[bytes] = set()
        self.asked: list[bytes] = []
        self.sources: list[PeerId] = []
        self.together: list[int] = []
        self.swarmed: list[bytes] = []
        self.was_asked = trio.Event()
        self.failure: Exception | None = None
        self.on_fetch: Callable[[], None] = lambda: None

    async def fetch(
        self, partial: PartialBlob, sources: Sequence[PeerId], swarm: bool = False
    ) -> PeerId:
        digest = partial.ref.sha256
        self.sources += sources
        self.asked.append(digest)
        self.swarmed += [digest] if swarm else []
        self.was_asked.set()
        self.on_fetch()
        if digest in self.silent:
            await trio.sleep_forever()
        if self.failure is not None:
            raise self.failure
        if digest not in self.shelf:
            raise BlobNotFound("nobody is here")
        await trio.to_thread.run_sync(partial.write, self.shelf[digest])
        if not await trio.to_thread.run_sync(partial.finish):
            raise BlobNotFound("it was wrong")
        return PUBLISHER

    async def fetch_several(self, refs: Sequence[BlobRef], source: PeerId) -> list[bytes | None]:
        await trio.lowlevel.checkpoint()
        self.sources.append(source)
        self.together.append(len(refs))
        return [self.shelf.get(ref.sha256) for ref in refs]


class Meter:
    """Counts the metered runs."""

    def __init__(self) -> None:
        self.runs = self.threads = 0

    def began(self, job: JobId, unit: int, threads: int = 1) -> int:
        self.runs += 1
        self.threads = max(self.threads, threads)
        return 0

    def ended(self, run: int, cpu_us: int | None) -> None:
        pass


class Bench:
    """The executor and what it said so far."""

    def __init__(
        self,
        packs: FilePacks,
        *,
        peers: Peers | None = None,
        workers: WorkerPool | None = None,
        slots: int = 1,
        cpu_percent: int = 100,
        accepts: tuple[str, ...] = DEFAULT_ACCEPTS,
        falsify: Callable[[bytes], bytes] | None = None,
        **options: Any,
    ) -> None:
        self.packs = packs
        self.peers = peers or Peers()
        self.sandbox, self.own = FakeSandbox(), FakeSandbox()
        self.known: dict[JobId, Manifest] = {}
        self.carry_out: Callable[[Event], Awaitable[None]] = self._take
        self._send, self.answers = trio.open_memory_channel[Event](1000)
        sandbox = self.sandbox if falsify is None else FaultySandbox(self.sandbox, falsify)
        self.workers = workers or WorkerPool(sandbox, slots, Governor(cpu_percent))
        defaults = {"metering": Meter(), "declared_outputs": lambda model: DECLARED}
        self.executor = Executor(
            workers=self.workers,
            me=ME,
            network=NETWORK,
            packs=packs,
            bulk=self.peers,
            own=self.own,
            submit=self._take,
            carry_out=self._told,
            manifest_of=self.known.get,
            secret_of=lambda salt: salt + salt,
            offer_to=lambda publisher: (self.sandbox.report.backend, accepts),
            **{**defaults, **options},
        )
        self.act = self.executor.act

    async def _take(self, event: Event) -> None:
        await self._send.send(event)

    async def _told(self, event: Event) -> None:
        await self.carry_out(event)

    async def next[T](self, kind: type[T]) -> T:
        """The next answer, which is of this kind."""
        event = await self.answers.receive()
        assert isinstance(event, kind), event
        return event

    def quiet(self) -> bool:
        """Whether it said nothing more."""
        return self.answers.statistics().current_buffer_used == 0

    async def open(self, manifest: Manifest, job: JobId = JOB) -> None:
        """Open a job whose blobs are here."""
        self.act(OpenJob(job, manifest, ()))
        assert (await self.next(InputsKnown)).job == job
        assert (await self.next(JobOpened)).job == job


@asynccontextmanager
async def bench(packs: FilePacks, **options: Any) -> AsyncIterator[Bench]:
    """A executor that runs for as long as the context lasts."""
    found = Bench(packs, **options)
    async with trio.open_nursery() as nursery:
        await nursery.start(found.workers.governor.run)
        await nursery.start(found.executor.run)
        yield found
        nursery.cancel_scope.cancel()


def job_of(
    packs: FilePacks, *inputs: bytes, chosen: tuple[PeerId, ...] | None = None, **changes: Any
) -> Manifest:
    """A job with these inputs, all of whose blobs are here; private if anybody is ``chosen``, or
    nobody in particular (empty)."""
    units, offset = [], 0
    for data in inputs:
        units.append(UnitInput(0, offset, len(data), Digest(sha256(data))))
        offset += len(data)
    pack = b"".join(inputs)
    listed = UnitTable((cid_of(pack),), tuple(units))
    if chosen is not None:
        listed = PrivateTable(listed.packs, listed.units, chosen)
    table = encode(listed)
    for blob in (MODEL, pack, table):
        packs.add(blob)
    manifest = Manifest(
        network=NETWORK,
        publisher=PUBLISHER,
        name="a few units",
        model=cid_of(MODEL),
        model_bytes=len(MODEL),
        table=cid_of(table),
        table_bytes=len(table),
        units=len(inputs),
        total_bytes=offset,
        limits=LIMITS,
        comparison=Exact(),
        stop=FixedQuorum(1, 3),
        shards=1,
        lease_ms=30_000,
        issued_ms=1,
        expires_ms=10**12,
        salt=b"\3" * 16,
    )
    return msgspec.structs.replace(manifest, **changes)


def ref_to(data: bytes) -> BlobRef:
    """The whole of a blob."""
    return BlobRef(cid_of(data), 0, len(data), sha256(data))
