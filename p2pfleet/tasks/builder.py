"""Write the files of a task's job: the model, one bundle file of units, and the row index."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np

from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import MAX_UNITS
from p2pfleet.core.rules.terms import LAST_PART_SIZE, leaves_last_part, part_is_full
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.models import ModelSource
from p2pfleet.publishing.records.group import ExpectedRows
from p2pfleet.publishing.records.term_groups import MAX_NAME_CHARS
from p2pfleet.tables.inputs import Array, bundle_from_arrays
from p2pfleet.tables.inputs.bundle_file import SUFFIX, BundleWriter
from p2pfleet.tables.inputs.carried import expanded
from p2pfleet.tables.inputs.row_index import Reference, RowIndexWriter
from p2pfleet.tasks.long_rows import LongRows, Postponed, usual_tokens
from p2pfleet.tasks.medium import TEXTS, Medium
from p2pfleet.tasks.model_file import LinkStored, ModelFile
from p2pfleet.tasks.row_keys import ModelKey, Reuse, RowPlaces, Unlimited, input_keys
from p2pfleet.tasks.sources import BadItem, Choose, Chunk
from p2pfleet.tasks.task_input import Size, TaskInput

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph

MIN_UNITS = 8
"""A window is cut into at least this many units, so that several volunteers share a small job."""
SMALL_UNITS_MAX = MAX_UNITS // 2
"""Further units are large ones, so that the rows of a very large job fit into ``MAX_UNITS``."""
WINDOW_BYTES = 64 * 2**20
TRUNCATED = "truncated"

PlanReuse = Callable[[str, ModelKey, TaskInput, str], Reuse]
"""Decides what is reused, given the task's name, finished model, input and ``resume_mark``."""

FindMark = Callable[[str, str], str]
"""Given a model's digest and the first word of a ``resume_mark``, returns the rest of the mark of
the most similar earlier task with that model, if there is one."""


RowLocation = tuple[int, int] | Reference | BadItem
"""A row's unit and its position in that unit, or why the row is not sent."""


@dataclass(frozen=True, slots=True)
class PreparedTask:
    """The files of an ordinary job that performs a task.

    Attributes:
        model: The ONNX file, with the task's pre- and post-processing in its graph.
        inputs: The bundle file of all units.
        rows: The row index, which maps each input row to its unit.
        name: A name for the job.
        count: Number of input rows, including those that were not sent.
        notes: Choices that were made for the user.
        warnings: Truncated texts and rows that were not sent.
        failed: Number of rows that were not sent.
        units: Number of units.
        decoding: How the job generates text, if it does.
        assumptions: Warnings about settings that the model does not state. Unlike ``warnings``,
            they do not make ``--strict`` refuse the job.
        noun: What messages call a row: a picture, a prompt, a window, or a row.
        last: No part follows. The counts and warnings include those of earlier parts.
        masks: The file with the masks of a generation job.
        expected: The ``count`` that the last part will have, if the size of the input is known.
        scale: For a sample, how many times larger the input is.
        rest_s: For a sample, how long preparing the other rows would take.
        keys: The file with the keys of this part's units; ``None`` if no row needs a unit.
        sources: As in ``RowPlaces``, like ``repeats`` and ``reused``.
    """

    model: Path
    inputs: Path
    rows: Path
    name: str
    count: int
    notes: tuple[str, ...]
    warnings: tuple[str, ...]
    failed: int = 0
    units: int = 0
    decoding: Decoding | None = None
    assumptions: tuple[str, ...] = ()
    noun: str = "row"
    last: bool = True
    masks: Path | None = None
    expected: ExpectedRows | None = None
    scale: float = 1.0
    rest_s: float = 0.0
    keys: Path | None = None
    sources: tuple[str | int, ...] = ()
    repeats: tuple[tuple[int, int], ...] = ()
    reused: int = 0


class Cuts(NamedTuple):
    """How a long input becomes several jobs, its parts.

    Attributes:
        ready: Receives each part but the last. It may block.
        units: The size of every part; 0 if they grow.
        most: Returns the size at which they stop growing; 0 for the usual one.
    """

    ready: Callable[[PreparedTask], None]
    units: int = 0
    most: Callable[[], int] = int


class Truncated(np.ndarray):
    """The type of a row that lacks a part of its text."""


class Encoder(Protocol):
    """Turns the values of rows into a model's inputs, as ``TextEncoder`` does.

    ``window`` is the number of rows that are sorted by length together, ``at_once`` the number
    that keeps all cores busy, and ``notes`` are the choices that were made for the user.
    ``first_part`` is the summed length of the rows in the first job of a long input.
    A row beyond ``usual_length``, if that is not 0, may wait for a later pass (``long_rows``).
    """

    window: int
    first_part: int = 2**20
    at_once: int = 1
    usual_length: int = 0
    notes: list[str]

    def encode(self, items: Sequence[object]) -> list[Array | BadItem]:
        """Return each value as an array whose first axis is its length, or its fault."""
        ...

    def rows_per_unit(self, longest: Array, large: bool) -> int:
        """Return how many rows a unit may have if ``longest`` is its longest.

        A unit is sized for the processor's cache. A ``large`` one takes a few seconds.
        """
        ...

    def can_join(self, longest: Array, row: Array) -> bool:
        """Whether ``row`` may share a unit with ``longest``."""
        return True

    def narrow(self, graph: Graph) -> None:
        """Give the finished ``graph`` smaller inputs."""
        return

    def batch(self, rows: Sequence[Array]) -> dict[str, Array]:
        """Return the model's inputs for ``rows``."""
        ...

    def warnings(self) -> list[str]:
        """Say what was lost in encoding."""
        return []


class JobBuilder:
    """What :meth:`Task.prepare` reads from and writes to. It writes into ``folder``.

    Attributes:
        model: The published model and its configuration files.
        about: What the task needs to read its results, as JSON values. Complete it before adding
            rows: the row index stores it with them.
        notes: Choices that were made for the user.
        warnings: What was lost, such as the ends of long texts.
        assumptions: What the model does not state, what is assumed instead, and the remedy.
        decoding: How the job generates text, if it does.
        masks: What ``Masks.encoded`` returns, if prompts name masks.
        count: The number of rows added so far.
        places: Where the rows have their results.
        long_rows: Decides which rows wait for a later pass.
        progress: Takes the number of rows read so far. It raises if the user has cancelled.
        select: Changes the rows before :meth:`read` loads them.
    """

    def __init__(
        self,
        model: ModelSource,
        rows: TaskInput,
        folder: Path,
        progress: Callable[[int], None],
        cuts: Cuts | None = None,
        plan: PlanReuse | None = None,
        link: LinkStored | None = None,
        marks: FindMark | None = None,
        long_rows: LongRows | None = None,
    ) -> None:
        self.model, self._marks, self.long_rows = model, marks, long_rows or LongRows()
        self.about: dict[str, Any] = {"limit": rows.limit} if rows.limit else {}
        self.notes: list[str] = []
        self.warnings: list[str] = []
        self.assumptions: list[str] = []
        self.decoding: Decoding | None = None
        self.masks = b""
        self.select: Callable[[Chunk], Chunk] = lambda chunk: chunk
        self.count = self._failed = self._units = 0
        self._input, self._folder, self.progress = rows, folder, progress
        self._onnx, self._sha256, self._link = model.onnx, b"", link
        self._first_fault = ""
        self._faulty: set[int] = set()
        self._cuts, self._part = cuts, 0
        self._open, self._files = ExitStack(), ExitStack()
        self.places, self._plan = self._open.enter_context(closing(RowPlaces(folder))), plan

    def build(self, kind: str, prepare: Callable[[JobBuilder], None]) -> PreparedTask:
        """Run a task's ``prepare``, close the files, and check that some row is usable."""
        self.about["kind"] = kind
        self._title = job_title(kind, self.model)
        with self._files, self._open:
            self._begin_part()
            prepare(self)
        rows, medium = self._input, self._input.medium
        if not self.count:
            raise usage_error("the input has no rows.", f"Give one or more {medium.plural}.")
        if self.count == self._failed:
            tried = "sample" if rows.sample else "input"
            raise usage_error(
                f"no row of the {tried} can be used; {self._first_fault}.",
                f"Check the input: this task reads {medium.plural}.",
            )
        if self._failed:
            lost = f"{self._failed:,} of {self.count:,} rows cannot be used and get no result"
            if medium.windowed:
                lost = f"{len(self._faulty):,} of {rows.done.items:,} {medium.plural}"
                lost += " cannot be used, or only in part"
            self.warnings.append(f"{lost}; the first is {self._first_fault}.")
        prepared = self._prepared(self.count == rows.done.items)
        if not rows.sample or rows.size is None:
            return prepared
        scale = rows.size.weight / rows.done.weight
        note = (
            f"the estimate is scaled from a sample: {rows.done.items:,} of the {rows.size.items:,} "
            f"{medium.plural}, from all over the input; {option('strict', True)} checks them all"
        )
        return replace(
            prepared, notes=(*prepared.notes, note), scale=scale,
            rest_s=max(0.0, rows.task_s) * (scale - 1),
            warnings=tuple(f"in the sample, {text}" for text in prepared.warnings),
        )  # fmt: skip

    def _begin_part(self) -> None:
        number = f"-{self._part}" if self._part else ""
        self._inputs = self._folder / f"units{number}{SUFFIX}"
        self._bundles = self._files.enter_context(closing(BundleWriter(self._inputs)))
        rows = self._folder / f"rows{number}.arrow"
        self._index = self._files.enter_context(RowIndexWriter(rows, self.about))
        self._keys = self._inputs.with_suffix(".keys")
        self._files.enter_context(self.places.segment(self._part, self._keys))
        self._part_units = self._part_bytes = self._part_length = 0

    def _prepared(self, one_row_each: bool) -> PreparedTask:
        noun = self._input.medium.noun
        if self.decoding is not None and one_row_each:
            noun = "prompt"
        masks = self._inputs.with_suffix(".masks") if self.masks else None
        if masks is not None:
            with os_errors_explained(masks):
                masks.write_bytes(self.masks)
        return PreparedTask(
            self._onnx, self._inputs, self._index.path, self._title, self.count,
            tuple(dict.fromkeys(self.notes)), tuple(self.warnings), self._failed, self._units,
            self.decoding, tuple(dict.fromkeys(self.assumptions)), noun, masks=masks,
            keys=self._keys if self._part_units else None, sources=tuple(self.places.sources),
            repeats=tuple(self.places.repeats.items()), reused=self.places.reused,
        )  # fmt: skip

    def cut(self, first_part: int, read: Size, rows: int, describe: Callable[[], None]) -> None:
        """Hand over the current part if it is full. Call it only if a further usable row follows.

        Args:
            first_part: The summed ``length`` of the rows of a first part.
            read: Some of the input, which has given ``rows``. The others are extrapolated from it.
            describe: Brings the builder's attributes up to date for the part.
        """
        size, most = self._part_length / first_part, self._cuts.most() if self._cuts else 0
        full = part_is_full(self._part, size, self._part_bytes, units := self._part_units, most)
        full = full or self._leaves_last_part(size, first_part, read, rows)
        if not self._cuts or not (units >= self._cuts.units if self._cuts.units else full):
            return
        self._files.close()
        describe()
        expected, exact = None, rows == read.items == read.weight
        # The first result does not wait for a table to be counted. Prompts take far longer than
        # that, and a first part of an unknown whole has many more audits.
        counts = self._part or self.decoding is not None or not self._input.is_slow_to_count
        if rows and counts and (whole := self._input.size):
            expected = ExpectedRows(rows * whole.weight // read.weight, exact)
        self._cuts.ready(replace(self._prepared(exact), last=False, expected=expected))
        self._part += 1
        self._begin_part()

    def _leaves_last_part(self, size: float, first_part: int, read: Size, rows: int) -> bool:
        if not (self._cuts and self.decoding and size >= LAST_PART_SIZE):
            return False
        whole = self._input.size
        after = rows * whole.weight // read.weight - rows if whole else 0
        return leaves_last_part(size, after / first_part)

    def graph(self) -> Graph:
        """Load the model's graph, to extend it and pass it to :meth:`write_batches`."""
        from p2pfleet.tasks.graph import Graph

        self._published = ModelFile.read(self.model.onnx)
        self.notes += self._published.notes
        return Graph(self._published.skeleton, self.model.name)

    def read(
        self,
        columns: Mapping[str, str | None],
        medium: Medium = TEXTS,
        *,
        choose: Choose = lambda table: None,
        names: Sequence[str] = (),
    ) -> Iterator[Chunk]:
        """Yield the user's rows, reporting progress. The arguments are those of ``read_source``."""
        self._input.medium = medium
        self.about.setdefault("amounts", medium.kind)
        chunks = self._input.read(
            columns, self.notes, choose=choose, names=names, warnings=self.warnings
        )
        chunks = (self.select(one) for one in self._open.enter_context(closing(chunks)))
        for chunk in self._open.enter_context(closing(medium.load(chunks))):
            yield chunk
            if not medium.windowed:
                self.progress(self._input.done.items + len(chunk.items))

    @property
    def source(self) -> object:
        """The user's input, to choose its medium before :meth:`read`."""
        return self._input.source

    def reread(self) -> Iterator[list[object]]:
        """Yield the items of all rows during :meth:`read`; none of an iterator or for a sample."""
        done = 0
        for chunk in () if self._input.sample else self._input.reread():
            yield chunk.items
            done += len(chunk.items)
            self.progress(done)

    @cached_property
    def _model_key(self) -> ModelKey:
        return ModelKey(self._onnx, self._sha256)

    def earlier_mark(self, key: str) -> str:
        """Return the value of an earlier task's ``resume_mark``; see ``FindMark``."""
        return "" if self._marks is None else self._marks(self._model_key.digest, key)

    def look_up(
        self, keys: list[bytes], length: int, limits: Sequence[Unlimited] = ()
    ) -> list[bytes]:
        """Begin a window of rows with this summed ``length``; see :meth:`RowPlaces.begin`."""
        if keys and self._plan is not None:
            mark = self.about.get("resume_mark", "")
            self.places.reuse = self._plan(self._title, self._model_key, self._input, mark)
            self._plan = None
        self._part_length += length
        return self.places.begin(keys, limits)

    def add_unit(self, bundle: bytes, name: str = "") -> int:
        """Append a unit and return its number in the part. By default its number names it."""
        if self._part_units == MAX_UNITS:
            raise usage_error(
                f"the input needs more than {MAX_UNITS:,} units, the limit for a job in one part.",
                "Leave out options that keep a job in one part (p2pfleet manual reference/jobs), "
                "or split the input.",
            )
        self._bundles.add(bundle, name or f"{self._units:06d}")
        self._units += 1
        self._part_units += 1
        self._part_bytes += len(bundle)
        return self._part_units - 1

    def add_rows(self, chunk: Chunk, places: Sequence[RowLocation]) -> None:
        """Record where each row of ``chunk`` went. Chunks are added in input order."""
        errors = {at: str(one) for at, one in enumerate(places) if isinstance(one, BadItem)}
        faults = [at for at in errors if not isinstance(places[at], Postponed)]
        if faults and not self._failed:
            at = faults[0]
            unnumbered = self._input.sample and not chunk.of_files
            name = "this" if unnumbered else chunk.name(at, self.count + at)
            self._first_fault = f"{name}: {errors[at]}"
        units = [None if isinstance(one, BadItem | Reference) else one[0] for one in places]
        offsets = [0 if isinstance(one, BadItem) else one[1] for one in places]
        others = [one if isinstance(one, Reference) else None for one in places]
        self._index.add(
            chunk.columns, units, offsets, errors, source=chunk.source, references=others
        )
        self._failed += len(faults)
        if self._input.medium.windowed:
            self._faulty.update(chunk.numbers[at] for at in errors)
        self.count += len(places)

    def write_batches(self, graph: Graph, encoder: Encoder, chunks: Iterable[Chunk]) -> None:
        """Write the finished ``graph`` as the job's model, and the rows in batches by length."""
        window: list[Chunk] = []
        rows: list[Array | BadItem] = []
        items: list[object] = []
        size, read, made = 0, Size(), 0

        def describe() -> None:
            self.notes[:0] = encoder.notes

        for chunk in chunks:
            if read != self._input.done:
                read, made = self._input.done, self.count + len(rows) + len(items)
            items += chunk.items
            window.append(replace(chunk, items=[]))
            size += chunk.columns.nbytes
            full = len(rows) + len(items) >= encoder.window or size >= WINDOW_BYTES
            if full or len(items) >= encoder.at_once:
                rows, items = rows + _encoded(encoder, items), []
            if full:
                if not all(isinstance(row, BadItem) for row in rows):
                    self.cut(encoder.first_part, read, made, describe)
                self._write_window(graph, encoder, window, rows)
                window, rows, size = [], [], 0
        began = time.monotonic()
        self._write_window(graph, encoder, window, rows + _encoded(encoder, items))
        self._input.task_s += time.monotonic() - began
        describe()
        self.warnings += encoder.warnings()

    def _write_window(
        self, graph: Graph, encoder: Encoder, chunks: list[Chunk], rows: list[Array | BadItem]
    ) -> None:
        usable = {at: row for at, row in enumerate(rows) if not isinstance(row, BadItem)}
        places: list[RowLocation] = [row if isinstance(row, BadItem) else (0, 0) for row in rows]
        if usable and self.count == self._failed:
            began = time.monotonic()
            encoder.narrow(graph)
            self._onnx, self._sha256 = self._published.write(graph, self._folder, self._link)
            del self._published
            self._input.task_s -= time.monotonic() - began  # it does not grow with the input
        large = self._part_units >= SMALL_UNITS_MAX
        hashed = input_keys([*usable.values()], encoder.batch)
        hashed, order = self.look_up(hashed, sum(map(len, usable.values()))), list(usable)
        keys = dict(zip(order, hashed, strict=True))
        new = {order[at]: usable[order[at]] for at in self.places.missing(hashed)}
        later = self._postponed(encoder, usable, keys, new)
        new = {at: row for at, row in new.items() if keys[at] not in later}
        units = [(one, [keys[at] for at in one]) for one in _groups(new, graph, encoder, large)]
        self.places.find_units(own for _, own in units)
        for group, own in units:
            if self.places.missing(own):
                filler = group[-1:] * (-len(group) % (graph.batch or 1))
                arrays = encoder.batch([usable[at] for at in group + filler])
                bundle = bundle_from_arrays(arrays, graph.signature)
                self.places.add(own, self.add_unit(bundle, self._name(group)))
        for at, key in keys.items():
            places[at] = later.get(key) or self.places.use(key)
        start = 0
        for chunk in chunks:
            part = slice(start, start := start + chunk.columns.num_rows)
            self.add_rows(_marked(chunk, rows[part]), places[part])

    def _postponed(
        self, encoder: Encoder, rows: Mapping[int, Array], keys: Mapping[int, bytes],
        new: Collection[int],
    ) -> dict[bytes, Postponed]:  # fmt: skip
        """Return the keys of those ``new`` rows that wait for a later pass, with their errors."""
        if not (encoder.usual_length and rows):
            return {}
        long, uses = self.long_rows, Counter(keys.values())
        long.most = long.most or max(encoder.usual_length, usual_tokens([*map(len, rows.values())]))
        faults = ((keys[at], long.fault(len(rows[at]), uses[keys[at]])) for at in new)
        return {key: fault for key, fault in faults if fault}

    def _name(self, group: Sequence[int]) -> str:
        """Name the next unit. Messages show the name."""
        name = f"item {self._units:06d}, row {self.count + min(group) + 1}"
        return f"{name} and {len(group) - 1} more" if len(group) > 1 else name


def job_title(kind: str, model: ModelSource) -> str:
    """Return the name that a task's job has by default."""
    return "".join(filter(str.isprintable, f"{kind} {model.name}"))[:MAX_NAME_CHARS]


def _marked(chunk: Chunk, rows: Sequence[object]) -> Chunk:
    """Add the column ``truncated``, if one of the chunk's ``rows`` is."""
    import pyarrow as pa

    if not any(marks := [isinstance(row, Truncated) or None for row in rows]):
        return chunk
    name = f"text_{TRUNCATED}" if TRUNCATED in chunk.columns.schema.names else TRUNCATED
    return replace(
        chunk, columns=expanded(chunk.columns, range(len(rows)), {name: pa.array(marks)})
    )


def _encoded(encoder: Encoder, items: Sequence[object]) -> list[Array | BadItem]:
    usable = [item for item in items if not isinstance(item, BadItem)]
    encoded = iter(encoder.encode(usable) if usable else ())
    return [item if isinstance(item, BadItem) else next(encoded) for item in items]


def _groups(
    rows: Mapping[int, Array], graph: Graph, encoder: Encoder, large: bool
) -> Iterator[list[int]]:
    """Group rows from the longest down. A full group is a multiple of a fixed batch size."""
    share, step = -(-len(rows) // MIN_UNITS), graph.batch or 1
    group: list[int] = []
    room = 0
    for at in sorted(rows, key=lambda at: -len(rows[at])):
        if group and (len(group) == room or not encoder.can_join(rows[group[0]], rows[at])):
            yield group
            group = []
        if not group:
            room = min(share, encoder.rows_per_unit(rows[at], large))
            room = graph.most_rows or max(step, room - room % step)
        group.append(at)
    if group:
        yield group
