"""Ringers: units that the publisher computes in advance to test volunteers.

They are sampled uniformly without replacement, using system randomness, after all units are packed.
Inputs are read back one at a time, so memory is bounded by the largest. They run in the order
drawn, so stopping early still leaves a random sample.
"""

import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import msgspec
import trio

from p2pfleet.core.model.ids import Cid, Digest, cid_from_sha256
from p2pfleet.core.model.job import Limits, UnitTable
from p2pfleet.core.rules.admission import ringers_hash
from p2pfleet.core.rules.terms import ringers_for
from p2pfleet.core.wire.batches import decode_batch
from p2pfleet.core.wire.messages import RINGERS_MAX, OpenRingers, Ringer
from p2pfleet.core.wire.tables import options_of
from p2pfleet.core.wire.tensors import digest_of
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.sandbox import Execution, ExecutionFault, SandboxJob
from p2pfleet.publishing.node.submit.packing import read_input
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.runtime.executor.run_units import run_batch

TIME_LIMIT_MS = 30_000
"""The limit on the total sandbox time of ringers, unless the user gives their number."""
FAULTS_MAX = 3


class Ringers(msgspec.Struct, frozen=True):
    """A job's ringers. ``faults`` has the item and the reason for each drawn unit that failed."""

    ringers: tuple[Ringer, ...] = ()
    secret: bytes = b""
    wall_ms: int = 0
    faults: tuple[tuple[int, str], ...] = ()

    @property
    def blobs(self) -> tuple[Cid, ...]:
        """Their outputs, which are kept as long as the job."""
        return tuple(cid_from_sha256(ringer.digest) for ringer in self.ringers)

    @property
    def hash(self) -> Digest | None:
        """The manifest's commitment to the ringers; ``None`` if there are none."""
        if not self.ringers:
            return None
        return Digest(ringers_hash(OpenRingers(self.secret, self.ringers)))


class Bench:
    """Runs units in the publisher's sandbox, and restarts the child process if it has died."""

    def __init__(self, child: SandboxJob, load: Callable[[], Awaitable[SandboxJob]]) -> None:
        self.child = child
        self._load = load

    async def run(self, inputs: bytes) -> Execution:
        """Run one unit. Raises :class:`ExecutionFault`."""
        try:
            return await self.child.execute(inputs)
        except ExecutionFault as fault:
            if fault.kind != "killed":
                raise
        await self.renew()
        return await self.child.execute(inputs)

    async def run_batch(self, batch: bytes, count: int, limits: Limits) -> Execution:
        """Run a batch of ``count`` items as volunteers do. Raises :class:`ExecutionFault`."""

        @asynccontextmanager
        async def lend(new: bool) -> AsyncIterator[SandboxJob]:
            if new:
                await self.renew()
            try:
                yield self.child
            except ExecutionFault as fault:
                if fault.kind not in ("input", "output"):
                    await self.renew()
                raise

        return await run_batch(batch, count, lend, limits)

    async def renew(self) -> None:
        """Replace the child with a fresh one."""
        self.child.kill()
        self.child = await self._load()

    def kill(self) -> None:
        """End the child; idempotent."""
        self.child.kill()


def how_many(items: int, asked: int | None, item_ms: float, batch: int = 1) -> int:
    """Return how many units of ``batch`` items become ringers.

    They cover ``asked`` items, or all if there are fewer. The default is about 2 % of the
    items and at least one unit, but no more than can be run within ``TIME_LIMIT_MS``.
    """
    if asked is not None:
        return min(-(-min(asked, items) // batch), RINGERS_MAX)
    affordable = int(TIME_LIMIT_MS / max(1, item_ms * batch))
    return min(max(1, round(ringers_for(items) / batch)), RINGERS_MAX, affordable)


async def compute(
    bench: Bench,
    packs: Packs,
    table: UnitTable,
    count: int,
    limit_ms: int | None,
    keep: Callable[[bytes], Cid],
    lock: JobCipher | None = None,
    limits: Limits | None = None,
) -> Ringers:
    """Draw ``count`` units of ``table``, run them, and ``keep`` their outputs.

    A digest is not enough, because a correct answer may differ in its last digits. The outputs of
    a private job are encrypted with ``lock``, as volunteers encrypt theirs. Batches need the job's
    ``limits``; a batch with a failed item does not become a ringer.

    Stops after ``limit_ms`` of sandbox time (``None``: never), and after ``FAULTS_MAX`` units
    that cannot be run. Raises :class:`P2pfleetError` if a pack cannot be read back, and
    :class:`ExecutionFault` if no child can be started.
    """
    drawn = secrets.SystemRandom().sample(range(len(table.units)), count)
    found: list[Ringer] = []
    faults: list[tuple[int, str]] = []
    wall_ms, options = 0, options_of(table)
    for number in drawn:
        if len(faults) >= FAULTS_MAX or (limit_ms is not None and wall_ms >= limit_ms):
            break
        inputs = await trio.to_thread.run_sync(read_input, packs, table, number)
        if lock is not None:
            inputs = lock.unit(number).decrypt("input", inputs)
        items = options.items_of(number)
        try:
            if options.batch:
                assert limits is not None
                execution = await bench.run_batch(inputs, len(items), limits)
            else:
                execution = await bench.run(inputs)
        except ExecutionFault as fault:
            if fault.kind == "killed":
                raise
            faults.append((items.start, fault.reason))
            continue
        wall_ms += execution.wall_ms
        output = execution.outputs
        if options.batch:
            results = zip(items, decode_batch(output), strict=True)
            if failed := [(item, text) for item, text in results if isinstance(text, str)]:
                faults.append((failed[0][0], failed[0][1].partition(": ")[2]))
                continue
        if lock is not None:
            output = lock.unit(number).encrypt("output", output)
        await trio.to_thread.run_sync(keep, output)
        found.append(Ringer(number, digest_of(output)))
    ringers = tuple(sorted(found, key=lambda ringer: ringer.unit))
    return Ringers(ringers, secrets.token_bytes(32), wall_ms, tuple(faults))
