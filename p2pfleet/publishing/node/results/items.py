"""Count the items of jobs, for the views of a running node.

The core counts units and does not look into outputs. Which items of a settled batch failed is read
from its output once, and saved when the job ends, because outputs may then be evicted. The outputs
of plain units can be large, so they are read only when results are saved or retried.
"""

import heapq
import logging
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cache, partial
from itertools import islice, starmap
from pathlib import Path
from typing import Final

import msgspec

from p2pfleet.core.effects import SaveUnits, UnitRow
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.ids import Digest, JobId, cid_from_sha256
from p2pfleet.core.model.job import PLAIN, RunOptions
from p2pfleet.core.model.needs import MASKS
from p2pfleet.core.state.job.job import FAILURES_KEPT
from p2pfleet.core.wire.batches import Item
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate, Manifest
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.tables import START_BYTES, has_options
from p2pfleet.durable_file import make_folder, replace_file
from p2pfleet.evidence.basis import restated
from p2pfleet.evidence.expected import GENERATED, MASKED, ExpectedOutputs, Settled
from p2pfleet.evidence.item_numbers import Batching, Failure, failures_among
from p2pfleet.evidence.screening import Expected, opened_items, screened
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.replies.jobs import JobView
from p2pfleet.ports.store import Store
from p2pfleet.runtime.executor.drafts import PUBLISHER_GAPS
from p2pfleet.runtime.executor.unit_keys import SecretOf, own_lock

log = logging.getLogger(__name__)

LETTERS = {"open": "o", "certified": "c", "settled": "s", "contested": "x", "failed": "f"}
JOBS_KEPT = 512
_DECIDED: Final = ("certified", "settled", "contested", "failed")
_Saved = tuple[dict[int, list[Failure]]] | dict[int, list[Failure]]
"""The failures by batch. Release 0.2.0 saved the bare dictionary, without malformed items."""


def failures_path(notes: Path, job: JobId) -> Path:
    """Return the file in which a publisher keeps the failed items of a batched job."""
    return notes / f"{job.hex()}.failures"


class ItemLedger:
    """The state of every item of one batched job that this node published.

    ``note`` is for the event loop. The other methods block and are thread-safe.

    Attributes:
        summary: Items by state, and the first failures, as of the last ``update``.
    """

    def __init__(
        self,
        batching: Batching,
        stored_rows: Callable[[], list[tuple[int, str, bytes]]],
        read_items: Callable[[int, Digest], list[Item]],
        file: Path,
    ) -> None:
        self.summary: tuple[Counter[str], list[Failure]] = Counter(), []
        self._batching = batching
        self._stored_rows = stored_rows
        self._read_items = read_items
        self._file = file
        self._lock = threading.Lock()
        self._loaded = False
        self._unsaved = False
        self._pending: dict[int, UnitRow] = {}
        self._states: dict[int, str] = {}
        self._counts: Counter[str] = Counter()
        self._first: list[Failure] = []
        self._reasons: dict[int, str] = {}
        self._read: dict[int, list[Failure]] = {}
        self._unscreened: dict[int, list[Failure]] = {}

    def note(self, rows: Mapping[int, UnitRow]) -> None:
        """Queue the core's newest rows, by batch."""
        self._pending.update(rows)

    def behind(self, over: bool) -> bool:
        """Return whether ``update`` has work to do."""
        return bool(self._pending) or not self._loaded or (over and self._unsaved)

    def update(self, over: bool, wait: bool = True) -> None:
        """Apply the queued rows, and save the failures if the job is ``over``.

        Without ``wait``, do nothing while another thread updates the ledger.
        """
        if not self._lock.acquire(blocking=wait):
            return
        try:
            if not self._loaded:
                with suppress(OSError, msgspec.MsgspecError):
                    saved = msgspec.msgpack.decode(self._file.read_bytes(), type=_Saved)
                    if isinstance(saved, dict):
                        self._unscreened = saved
                    else:
                        (self._read,) = saved
                for row in self._stored_rows():
                    self._apply(*row)
                self._loaded = True
            for batch in list(self._pending):
                new = self._pending.pop(batch)
                self._apply(batch, new.state, new.detail)
            self.summary = self._counts.copy(), self._first
            if over and self._unsaved:
                self._save()
        finally:
            self._lock.release()

    @property
    def saved(self) -> bool:
        """Whether the failures of every output that was read are on the disk."""
        return not self._unsaved

    def failures(self, batch: int) -> list[Failure]:
        """Return the failed items of a settled batch, as of the last ``update``."""
        return self._read.get(batch, [])

    def current_failures(self, batch: int) -> list[Failure]:
        """Return the failed items of a batch that may have settled since the last ``update``."""
        if batch not in self._read:
            self.update(over=False)
        return self.failures(batch)

    def letters(self) -> str:
        """Return each item's state as one of ``LETTERS``."""
        letters = bytearray(LETTERS["open"].encode() * self._batching.items)
        with self._lock:
            for batch, state in self._states.items():
                span = self._batching.span(batch)
                letters[span.start : span.stop] = LETTERS[state].encode() * len(span)
                for item, _ in self.failures(batch):
                    letters[item] = ord(LETTERS["failed"])
        return letters.decode()

    def _apply(self, batch: int, state: str, detail: bytes) -> None:
        before = self._states.get(batch)
        if before is not None:
            self._count(batch, before, -1)
        self._states[batch] = state
        if state == "failed":
            self._reasons[batch] = detail.decode(errors="replace")
        elif state == "settled" and batch not in self._read:
            self._read_failures(batch, decode(detail, Certificate, MAX_FRAME_BYTES).digest)
        self._count(batch, state, 1)
        if before == "failed":  # late votes can decide a batch that had failed
            failed = (one for each in sorted(self._states) for one in self._failed(each))
            self._first = list(islice(failed, FAILURES_KEPT))
        elif new := list(islice(self._failed(batch), FAILURES_KEPT)):
            self._first = heapq.nsmallest(FAILURES_KEPT, {*self._first, *new})

    def _count(self, batch: int, state: str, sign: int) -> None:
        failed = len(self.failures(batch)) if state == "settled" else 0
        self._counts[state] += sign * (len(self._batching.span(batch)) - failed)
        self._counts["failed"] += sign * failed

    def _failed(self, batch: int) -> Iterator[Failure]:
        if self._states[batch] == "failed":
            return (Failure(item, self._reasons[batch]) for item in self._batching.span(batch))
        return iter(self.failures(batch))

    def _read_failures(self, batch: int, digest: Digest) -> None:
        try:
            found = failures_among(self._read_items(batch, digest), self._batching.span(batch))
        except (KeyError, P2pfleetError) as error:
            if batch not in self._unscreened:
                log.warning("the output of batch %d cannot be read: %r", batch, error)
                return
            found = self._unscreened[batch]
        self._read[batch] = [Failure(item, sys.intern(reason)) for item, reason in found]
        self._unsaved = True

    def _save(self) -> None:
        try:
            make_folder(self._file.parent)
            replace_file(self._file, msgspec.msgpack.encode((self._read,)))
        except OSError as error:
            log.warning("%s cannot be written: %s", self._file, error)
        else:
            self._unsaved = False


class JobOutputs:
    """Reads the settled outputs of one own job. Thread-safe; its methods block.

    Attributes:
        malformed: The malformed items that ``scan`` has found; a batched job has a ledger instead.
    """

    def __init__(
        self,
        manifest: Manifest,
        batching: Batching,
        generated: Expected,
        stored_rows: Callable[[], list[tuple[int, str, bytes]]],
        packs: Packs,
        secret_of: SecretOf,
    ) -> None:
        self.malformed: dict[int, str] = {}
        self._batching = batching
        self._stored_rows = stored_rows
        self._packs = packs
        self._lock = cache(partial(own_lock, packs, manifest, secret_of))
        self._generated = generated
        model = partial(packs.read, manifest.model)
        self._expected = ExpectedOutputs(model, self._settled, self._opened, manifest.model)

    def expected(self, known: Settled | None = None) -> Expected:
        """Return the outputs that items must have; see :meth:`ExpectedOutputs.get`."""
        return self._generated or self._expected.get(self._settled() if known is None else known)

    def items(self, unit: int, digest: Digest) -> list[Item]:
        """Return the items of a settled unit, with malformed ones as failures."""
        return screened(self._opened(unit, digest), self.expected([(unit, digest)]))

    def scan(self) -> None:
        """Find the malformed items among the outputs that are here."""
        found = dict(self.malformed)
        for unit, digest in self._settled():
            with suppress(KeyError, P2pfleetError):
                found.update(failures_among(self.items(unit, digest), self._batching.span(unit)))
        self.malformed = found

    def failures(self, unit: int) -> list[Failure]:
        """Return the failure that ``scan`` found in a unit, if any."""
        return [Failure(unit, self.malformed[unit])] if unit in self.malformed else []

    def _settled(self) -> Iterator[tuple[int, Digest]]:
        for unit, state, detail in self._stored_rows():
            if state == "settled":
                yield unit, decode(detail, Certificate, MAX_FRAME_BYTES).digest

    def _opened(self, unit: int, digest: Digest) -> list[Item]:
        data = self._packs.read(cid_from_sha256(digest))
        lock = self._lock()
        return opened_items(data, None if lock is None else lock.unit(unit), self._batching, unit)


class JobItems:
    """Knows how the jobs of one node are batched, and keeps the ledgers of its own ones.

    ``notes`` is the folder of what only the publisher knows. Call it from the event loop.
    """

    def __init__(self, store: Store, packs: Packs, secret_of: SecretOf, notes: Path) -> None:
        self._store = store
        self._packs = packs
        self._secret_of = secret_of
        self._notes = notes
        self._batchings: dict[JobId, Batching] = {}
        self._token_gaps: dict[JobId, float] = {}  # of generation jobs
        self._generated: dict[JobId, Expected] = {}
        self._ledgers: dict[JobId, ItemLedger] = {}
        self._outputs: dict[JobId, JobOutputs] = {}
        self._early: dict[JobId, dict[int, UnitRow]] = {}
        self._letters: dict[JobId, bytearray] = {}  # of plain units; 0 where the store must tell
        self._used: set[JobId] = set()  # since the last eviction
        self._evict_above = JOBS_KEPT

    def batching(self, job: JobId, manifest: Manifest) -> Batching | None:
        """Return how a job is batched, or ``None`` if its unit table is not here."""
        if job not in self._batchings:
            try:
                options, needs = self._options(manifest)
                self._batchings[job] = Batching.of(options, manifest)
                if options.decoding is not None:
                    self._token_gaps[job] = PUBLISHER_GAPS * options.decoding.gap_ppm / 10**6
                    self._generated[job] = MASKED if MASKS in needs else GENERATED
            except KeyError, P2pfleetError:
                return None
            except Malformed:  # volunteers refuse such a job
                self._batchings[job] = Batching(manifest.units)
        self._used.add(job)
        return self._batchings[job]

    def outputs(self, job: JobId, manifest: Manifest) -> JobOutputs | None:
        """Return the reader of an own job's outputs, or ``None`` if its unit table is not here."""
        batching = self.batching(job, manifest)
        if batching is not None and job not in self._outputs:
            rows, generated = partial(self._store.units, job), self._generated.get(job, ())
            self._outputs[job] = JobOutputs(
                manifest, batching, generated, rows, self._packs, self._secret_of
            )
        return self._outputs.get(job)

    def malformed(self, job: JobId) -> Mapping[int, str]:
        """Return the malformed items that are known of an own job without a ledger."""
        return self._outputs[job].malformed if job in self._outputs else {}

    def ledger(self, job: JobId, manifest: Manifest) -> ItemLedger | None:
        """Return the ledger of an own job, if it is batched."""
        batching, outputs = self.batching(job, manifest), self.outputs(job, manifest)
        if batching is None or outputs is None:
            return None
        early = self._early.pop(job, {})
        if batching.size and job not in self._ledgers:
            rows, read = partial(self._store.units, job), outputs.items
            self._ledgers[job] = ItemLedger(batching, rows, read, failures_path(self._notes, job))
            self._ledgers[job].note(early)
        return self._ledgers.get(job)

    def note(self, manifest: Manifest, saved: SaveUnits) -> None:
        """Take in the rows that the core is about to save for an own job."""
        ledger, rows = self.ledger(saved.job, manifest), {row.unit: row for row in saved.rows}
        if ledger is not None:
            ledger.note(rows)
        elif saved.job not in self._batchings:  # a recalled job's votes can precede its table
            self._early.setdefault(saved.job, {}).update(rows)
        else:
            letters = self._plain_letters(saved.job, manifest)
            for unit, row in rows.items():
                letters[unit] = ord(LETTERS[row.state])

    def _plain_letters(self, job: JobId, manifest: Manifest) -> bytearray:
        if job not in self._letters:
            self._letters[job] = bytearray(manifest.units)
        return self._letters[job]

    def letters(self, job: JobId, manifest: Manifest) -> bytes:
        """Return the state of each item of an own job as its view counts it, in ``LETTERS``."""
        if (ledger := self.ledger(job, manifest)) is not None:
            return ledger.letters().encode()
        if 0 in (letters := self._plain_letters(job, manifest)):
            for unit, state, _ in self._store.units(job):
                letters[unit] = letters[unit] or ord(LETTERS[state])
            letters[:] = letters.replace(b"\0", LETTERS["open"].encode())
        for unit in self.malformed(job):
            letters[unit] = ord(LETTERS["failed"])
        return bytes(letters)

    def trim(self, is_open: Callable[[JobId], bool]) -> None:
        """Evict the ended jobs that went unused while ``JOBS_KEPT`` others were loaded.

        A job stays if its failed items are known only here, since its outputs may be gone.
        """
        if len(self._batchings) <= self._evict_above:
            return
        for job in self._batchings.keys() - self._used:
            unsaved = job in self._ledgers and not self._ledgers[job].saved
            if not (is_open(job) or unsaved or self.malformed(job)):
                self.forget(job)
        self._used.clear()
        self._evict_above = len(self._batchings) + JOBS_KEPT

    def forget(self, job: JobId) -> None:
        """Drop what is in memory of a job."""
        self._used.discard(job)
        self._generated.pop(job, None)
        self._letters.pop(job, None)
        for kept in (self._batchings, self._token_gaps, self._outputs, self._ledgers, self._early):
            kept.pop(job, None)

    def view(self, job: JobId, manifest: Manifest, view: JobView) -> JobView:
        """Convert a job's ``view`` from units to items, and add ``batch``, the items in a unit.

        Another publisher's counts are estimates, because its outputs are not here. Without the
        unit table, ``batch`` is ``None`` and the counts stay those of the manifest's units.
        """
        batching = self.batching(job, manifest)
        if batching is None:
            return {**view, "batch": None}
        items, size, completed = batching.items, batching.size or 1, view["state"] == "completed"
        ledger = self.ledger(job, manifest) if view["own"] and batching.size else None
        if ledger is None:
            counts = Counter[str]({one: view[one] * items // manifest.units for one in _DECIDED})
            first = [Failure(one["unit"] * size, one["reason"]) for one in view["failures"]]
            if malformed := self.malformed(job):
                counts.update(settled=-len(malformed), failed=len(malformed))
                merged = {**dict(first), **malformed}
                first = sorted(starmap(Failure, merged.items()))[:FAILURES_KEPT]
        else:
            over = view["state"] != "active"
            ledger.update(over, wait=over)
            counts, first = ledger.summary
        if basis := view["basis"]:
            if job in self._token_gaps:
                basis = {**basis, "token_gap": self._token_gaps[job]}
            if batching.size or job in self._token_gaps or self.malformed(job):
                basis = restated(basis, manifest, batching, counts["settled"])
        decided = sum(counts[state] for state in _DECIDED)
        done = items if completed else decided - counts["contested"]
        for one in view.get("silent", ()):
            one["units"] = one["units"] * items // manifest.units
        return {
            **view,
            "certified": counts["certified"],
            "settled": counts["settled"],
            "contested": counts["contested"],
            "failed": counts["failed"],
            "units": items,
            "done": None if view["done"] is None else done,
            "open": 0 if completed else items - decided,
            "running": view["running"] * items // manifest.units,
            "votes": view["votes"] * items // manifest.units,
            "budget": view["budget"] and view["budget"] * size,
            "failures": [{"unit": item, "reason": reason} for item, reason in first],
            "basis": basis,
            "batch": size,
        }

    def _options(self, manifest: Manifest) -> tuple[RunOptions, list[str]]:
        """Read a table's options and needs without decoding its units, which may be a million."""
        start = next(self._packs.ranges([(manifest.table, 0, START_BYTES)]))
        if start is None:
            raise KeyError(manifest.table)
        if not has_options(start):
            return PLAIN, []
        table = self._packs.read(manifest.table)
        try:
            *_, needs, last = msgspec.msgpack.decode(table, type=list[msgspec.Raw])
            options = msgspec.msgpack.decode(last, type=RunOptions)
            return options, msgspec.msgpack.decode(needs, type=list[str])
        except (msgspec.MsgspecError, RecursionError) as error:
            raise Malformed("the table has no valid options") from error
