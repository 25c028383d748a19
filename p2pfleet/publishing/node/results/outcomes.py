"""Serve the unit states and results of this node's jobs to a waiting client.

``changes`` waits until units change and returns their answers, so its cost does not grow with the
job. Outputs do not pass through it: the client reads them from the node's packs. ``follow`` gives
the state of every item, and ``answers`` the certificates of some units.
"""

import secrets
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import TypedDict

import msgspec
import trio
from msgspec.structs import replace

from p2pfleet.core.effects import SaveUnits
from p2pfleet.core.errors import ForeignJob, P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import Digest, JobId, cid_from_sha256, peer_text
from p2pfleet.core.rules.terms import QUORUM
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate, Manifest
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.evidence.failures import VOID, name_of
from p2pfleet.evidence.item_numbers import Batching, Failure, failures_among
from p2pfleet.evidence.screening import Expected
from p2pfleet.evidence.writer import UnitLine
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.control import ControlMethod
from p2pfleet.ports.replies.jobs import JobView
from p2pfleet.ports.store import Store
from p2pfleet.publishing.node.results.items import LETTERS, ItemLedger, JobItems
from p2pfleet.publishing.node.results.signatures import Signatures, Signed
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.unit_keys import SecretOf, own_lock
from p2pfleet.runtime.views.jobs import stalled_view

ANSWERS_MAX = 1_000
WAIT_MAX_S = 30.0
_PAUSE_S = 0.02
_JOBS_KEPT = 16

Cursor = tuple[str, int]
"""A change log's name, and a position in it."""


class Answer(msgspec.Struct, frozen=True):
    """What is known of a unit. The output is the ``length`` bytes from ``offset`` of the
    file ``path`` in the node's data folder; ``path`` is empty while the bytes are not here.

    ``certificate`` is the unit's line of ``certificates.jsonl`` (``protocol/results.md``). Of a
    private job the bytes are encrypted; ``key`` and ``salt`` open them.
    """

    unit: int
    state: str
    reason: str = ""
    digest: str = ""
    path: str = ""
    offset: int = 0
    length: int = 0
    certificate: UnitLine | None = None
    key: str = ""
    salt: str = ""


class Changes(msgspec.Struct, frozen=True):
    """The answers of the units that changed.

    Attributes:
        job: The job's view.
        cursor: Where the next request continues.
        more: Further changes are waiting.
        expected: The outputs that an item must have.
    """

    job: JobView
    batching: Batching
    answers: list[Answer] = []
    cursor: Cursor | None = None
    more: bool = False
    expected: Expected = ()


class Followed(TypedDict):
    job: JobView
    batching: Batching
    letters: str


CHANGES = ControlMethod[Changes]("changes")
FOLLOW = ControlMethod[Followed]("follow")
ANSWERS = ControlMethod[list[Answer]]("answers")


class _ChangeLog:
    """The units of one job in the order in which they changed, starting with those in the store."""

    def __init__(self) -> None:
        self.name = secrets.token_hex(8)
        self.units = array("I")
        self.loading = trio.Lock()
        self.loaded = False


class Outcomes:
    """Reports on the units of one node's jobs.

    ``view`` describes a job as the core sees it, and ``names_of`` reads the names of its items.
    Answers and letters show a void unit as failed; the view of a single job counts it as settled.
    """

    def __init__(
        self,
        driver: Driver,
        store: Store,
        packs: Packs,
        items: JobItems,
        view: Callable[[JobId], JobView],
        manifest_of: Callable[[JobId], Manifest],
        secret_of: SecretOf,
        signatures: Signatures,
        names_of: Callable[[JobId], Sequence[str]] = lambda job: (),
    ) -> None:
        self._driver = driver
        self._store = store
        self._packs = packs
        self._items = items
        self._signatures = signatures
        self._core_view = view
        self._manifest_of = manifest_of
        self._secret_of = secret_of
        self._names_of = lru_cache(maxsize=_JOBS_KEPT)(names_of)
        self._logs: dict[JobId, _ChangeLog] = {}
        driver.on_units = self._note

    # ---- a job as a whole --------------------------------------------------------------------

    def view(self, job: JobId) -> JobView:
        """Describe a job in items. It reads the outputs that ``refresh`` has not read yet."""
        self._items.trim(self._driver.node.jobs.__contains__)
        view = self._items.view(job, self._manifest_of(job), self._core_view(job))
        names = self._names_of(job) if view["failures"] else ()
        for failure in view["failures"]:
            failure["name"] = name_of(names, failure["unit"])
        if self.signed(job).weighted:
            view.update({"quorum": QUORUM, "confidence": None, "assume_faulty": None})
            view["weighted"] = True
        return view

    def signed(self, job: JobId) -> Signed:
        """Return what a job's settled units rest on, as of the last ``refresh``."""
        return self._signatures.of(job, self._manifest_of(job))

    def caught_since(self, wall_ms: int) -> list[str]:
        """Return the peers that this node has caught since a time."""
        caught = self._driver.node.reputations.caught
        return sorted(peer_text(peer) for peer, at_ms in caught.items() if at_ms >= wall_ms)

    async def refresh_signed(self, job: JobId) -> None:
        """Update only :meth:`signed`, which can change after a job has ended."""
        await self._signatures.update(job, self._manifest_of(job))

    def _without_void(self, job: JobId, letters: bytes) -> bytes:
        found, batching = bytearray(letters), self.batching(job)
        for span in map(batching.span, self.signed(job).void):
            found[span.start : span.stop] = LETTERS["failed"].encode() * len(span)
        return bytes(found)

    async def _withdrawn(self, job: JobId, answers: list[Answer]) -> list[Answer]:
        await self.refresh_signed(job)
        void = self.signed(job).void
        return [Answer(one.unit, "failed", VOID) if one.unit in void else one for one in answers]

    def batching(self, job: JobId) -> Batching:
        """Return how a job is batched; as plain units if its table is not here."""
        manifest = self._manifest_of(job)
        return self._items.batching(job, manifest) or Batching(manifest.units)

    async def refresh(self, job: JobId) -> ItemLedger | None:
        """Update the ledger of a batched job of this node's own in a thread, and return it."""
        node = self._driver.node
        known = node.jobs.get(job) or node.ended.get(job) or self._store.job(job)
        if known is None or not known.own:
            return None
        await self.refresh_signed(job)
        ledger, over = self._items.ledger(job, self._manifest_of(job)), job not in node.jobs
        if ledger is not None and ledger.behind(over):
            await trio.to_thread.run_sync(ledger.update, over)
        return ledger

    async def scan(self, job: JobId) -> tuple[Expected, Callable[[int], list[Failure]]]:
        """Read all settled outputs of an own job, so that its view counts the malformed ones.

        Returns:
            The outputs that an item must have, and a function from a settled unit to its failed
            items.
        """
        ledger = await self.refresh(job)
        outputs = self._items.outputs(job, self._manifest_of(job))
        if outputs is None:
            return (), lambda unit: []
        await self._driver.durable()
        if ledger is None:
            await trio.to_thread.run_sync(outputs.scan)
        expected = await trio.to_thread.run_sync(outputs.expected)
        return expected, outputs.failures if ledger is None else ledger.current_failures

    async def failures(self, job: JobId, unit: int, digest: Digest) -> list[Failure]:
        """Return the failed items of one settled unit, without reading the other outputs."""
        if (ledger := await self.refresh(job)) is not None:
            return await trio.to_thread.run_sync(ledger.current_failures, unit)
        if (outputs := self._items.outputs(job, self._manifest_of(job))) is not None:
            with suppress(KeyError, P2pfleetError):  # the output was evicted
                items = await trio.to_thread.run_sync(outputs.items, unit, digest)
                return failures_among(items, range(unit, unit + 1))
        return []

    async def expected(self, job: JobId) -> Expected:
        """Return the outputs that an item of an own job must have."""
        outputs = self._items.outputs(job, self._manifest_of(job))
        await self._driver.durable()
        return () if outputs is None else await trio.to_thread.run_sync(outputs.expected)

    def current_letters(self, job: JobId) -> bytes:
        """Like :meth:`letters`, for the states that the last :meth:`view` has counted."""
        return self._without_void(job, self._items.letters(job, self._manifest_of(job)))

    async def unanswered(self, job: JobId) -> list[int]:
        """Return the items without a result of a finished own job.

        Raises:
            P2pfleetError: The job is active, or another publisher's.
        """
        refusal = "Only a job that you published and that has ended can be retried."
        advice = suggest("See `{}`.", "job list --own")
        if not (view := self._core_view(job))["own"]:
            raise ForeignJob(job.hex(), refusal, advice)
        if view["state"] == "active":
            raise usage_error(refusal, advice)
        await self.scan(job)
        letters = await self.letters(job)
        # A certified item of an ended job never settles, and so is in no results file.
        return [item for item, letter in enumerate(letters) if letter != LETTERS["settled"]]

    def forget(self, job: JobId) -> None:
        """Drop what is in memory of a job that was removed."""
        self._logs.pop(job, None)
        self._items.forget(job)
        self._signatures.forget(job)

    def _note(self, saved: SaveUnits) -> None:
        node = self._driver.node
        known = node.jobs.get(saved.job) or node.ended.get(saved.job)
        if known is not None and known.own:
            self._items.note(known.manifest, saved)
            self._signatures.note(saved)
        if saved.job in self._logs:
            self._logs[saved.job].units.extend(row.unit for row in saved.rows)

    async def own_view(self, job: JobId) -> JobView:
        """Describe an own job. Raises :class:`P2pfleetError` for another publisher's."""
        await self.refresh(job)
        view = self.view(job)
        if not view["own"]:
            raise ForeignJob(
                job.hex(), "This node did not publish that job, so it does not have its results."
            )
        return view

    # ---- results in bulk ---------------------------------------------------------------------

    async def changes(
        self, job: JobId, cursor: Cursor | None, wait_s: float, again: Sequence[int] = ()
    ) -> Changes:
        """Return the units that changed since ``cursor``, and the units ``again``.

        Waits up to ``wait_s`` for a change or the end of the job. A cursor that is ``None``, or
        from before a restart, starts from the beginning. While the store takes no writes, the view
        says so and no unit is returned; without ``wait_s``, :class:`P2pfleetError` is raised.
        """
        log = await self._log(job)
        start = cursor[1] if cursor is not None and cursor[0] == log.name else 0
        await self._wait(job, wait_s, lambda: len(log.units) > start)
        view = await self.own_view(job)
        end = min(len(log.units), start + ANSWERS_MAX)
        more, batching = end < len(log.units), self.batching(job)
        # A program may act on a result, and the power may fail.
        if not (log.loaded and await self._driver.durable_unless_stalled()):
            if not wait_s:
                await self._driver.durable_or_raise()
            view = stalled_view(view, self._driver.disk_trouble)
            await trio.sleep(min(max(0.0, wait_s), WAIT_MAX_S))
            return Changes(view, batching, cursor=(log.name, start), more=True)
        units, manifest = {*log.units[start:end], *again}, self._manifest_of(job)
        outputs = self._items.outputs(job, manifest)

        def read() -> tuple[list[Answer], Expected]:
            found = self._answers(job, manifest, units, certificates=False)
            return found, () if outputs is None else outputs.expected(_settled(found))

        answers, expected = await trio.to_thread.run_sync(read) if units else ([], ())
        answers = await self._withdrawn(job, answers)
        return Changes(view, batching, answers, (log.name, end), more, expected)

    async def ended(self, job: JobId, wait_s: float) -> JobView:
        """Return the job's view when it has ended, or after ``wait_s`` seconds."""
        await self._wait(job, wait_s, lambda: False)
        view = await self.own_view(job)
        await self._driver.durable_unless_stalled()
        return view

    async def _log(self, job: JobId) -> _ChangeLog:
        if job not in self._logs:
            ended = [one for one in self._logs if one not in self._driver.node.jobs]
            for one in ended[:-_JOBS_KEPT]:
                del self._logs[one]
        log = self._logs.setdefault(job, _ChangeLog())
        async with log.loading:
            if not log.loaded and await self._driver.durable_unless_stalled():
                rows = await trio.to_thread.run_sync(self._store.units, job)
                log.units[:0] = array("I", (unit for unit, _, _ in rows))
                log.loaded = True
        return log

    async def _wait(self, job: JobId, wait_s: float, changed: Callable[[], bool]) -> None:
        with trio.move_on_after(min(max(0.0, wait_s), WAIT_MAX_S)):
            while job in self._driver.node.jobs and not changed():
                await self._driver.changed()
                if job in self._driver.node.jobs:
                    await trio.sleep(_PAUSE_S)  # so that changes arrive together

    # ---- states and certificates -------------------------------------------------------------

    async def follow(self, job: JobId) -> Followed:
        """Return the view of an own job, its ``batching``, and the ``letters`` of its items."""
        await self._driver.durable_or_raise()
        view, batching = await self.own_view(job), self.batching(job)
        return {"job": view, "batching": batching, "letters": await self.letters(job)}

    async def letters(self, job: JobId) -> str:
        """Return the durable state of each item of an own job, as one of ``LETTERS``."""
        ledger = await self.refresh(job)
        if ledger is not None:
            letters = await trio.to_thread.run_sync(ledger.letters)
            await self._driver.durable()
            return self._without_void(job, letters.encode()).decode()
        await self._driver.durable()
        found = [LETTERS["open"]] * self._manifest_of(job).units
        for unit, state, _ in await trio.to_thread.run_sync(self._store.units, job):
            found[unit] = LETTERS["failed" if unit in self._items.malformed(job) else state]
        return self._without_void(job, "".join(found).encode()).decode()

    async def answers(self, job: JobId, units: Sequence[int]) -> list[Answer]:
        """Return the answers of these units, with their certificates."""
        await self._driver.durable_or_raise()
        manifest = self._manifest_of(job)
        wanted = [unit for unit in units if 0 <= unit < manifest.units]
        found = await trio.to_thread.run_sync(self._answers, job, manifest, wanted, True)
        return await self._withdrawn(job, found)

    # ---- reading the store -------------------------------------------------------------------

    def _answers(
        self, job: JobId, manifest: Manifest, units: Iterable[int], certificates: bool
    ) -> list[Answer]:
        """Return the answers of those units that are in the store. Blocks."""
        lock = own_lock(self._packs, manifest, self._secret_of)
        rows = self._store.units_among(job, sorted(set(units)))
        return [self._answer(*row, lock, manifest.salt, certificates) for row in rows]

    def _answer(
        self, unit: int, state: str, detail: bytes, lock: JobCipher | None, salt: bytes, proof: bool
    ) -> Answer:
        if state == "failed" or not detail:
            return Answer(unit, state, detail.decode(errors="replace"))
        certificate: Certificate = decode(detail, Certificate, MAX_FRAME_BYTES)
        opener = None if lock is None else lock.unit(unit)
        found = Answer(unit, state, digest=certificate.digest.hex())
        if proof:
            key = opener.output_key.hex() if opener is not None and state == "settled" else None
            found = replace(found, certificate=UnitLine.of(state, certificate, key))
        place = self._packs.locate(cid_from_sha256(certificate.digest))
        if place is None:
            return found
        path, offset, length = place
        found = replace(found, path=str(path), offset=offset, length=length)
        return found if opener is None else replace(found, key=opener.key.hex(), salt=salt.hex())


def _settled(answers: Iterable[Answer]) -> Iterator[tuple[int, Digest]]:
    settled = (one for one in answers if one.state == "settled")
    return ((one.unit, Digest(bytes.fromhex(one.digest))) for one in settled)
