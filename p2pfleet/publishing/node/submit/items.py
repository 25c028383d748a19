"""Read a job's items once, and cut them into the packed units of a table.

The batch size depends on the trial, and the trial on the items. So the first items are read ahead
into memory, and the rest stream into the packs once the size is chosen.
"""

from collections import deque
from collections.abc import Generator, Iterable, Iterator
from contextlib import nullcontext
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Final, NamedTuple

from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.model.job import MAX_UNITS, UnitTable
from p2pfleet.core.rules.terms import MAX_BATCH_BYTES
from p2pfleet.core.wire.batches import decode_inputs, encode_batch
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.sandbox import ModelSignature
from p2pfleet.publishing.node.submit.fingerprint import Fingerprint
from p2pfleet.publishing.node.submit.limits import smaller_units
from p2pfleet.publishing.node.submit.packing import Keep, pack, read_input
from p2pfleet.publishing.records.input_files import input_files
from p2pfleet.publishing.records.request import SubmitRequest, refused_by_strict
from p2pfleet.runtime.crypto.private_jobs import JobCipher, encrypted_length
from p2pfleet.sandbox.inside.bundle import BadBundle, BundleReader, Entry
from p2pfleet.tables.inputs import parse_split, units_from_files
from p2pfleet.tables.inputs.bundle_file import SUFFIX, is_lent
from p2pfleet.tables.inputs.row_index import RowIndexWriter
from p2pfleet.tables.inputs.unit_names import UnitNames

AHEAD_BYTES: Final = 64 * 2**20
AHEAD_ITEMS: Final = 2**17
_BLOCK_BYTES: Final = 4 * 2**20
"""Items that are read ahead are joined to blocks of this size, which malloc returns to the system.
It would keep the memory of many small items for as long as the node runs."""

Named = Generator[tuple[str, bytes]]


class Sample(NamedTuple):
    """One unit of the job, with its unencrypted input."""

    number: int
    name: str
    inputs: bytes


class Samples:
    """Keeps the ``leading`` units, the largest, and the one with the longest sequences.

    The last two differ when units hold equally many tokens: attention grows with the square of
    the length. Of equal units the earliest is kept, so a uniform job has no further sample.

    Attributes:
        lengths: The length of each unit along ``axis`` of the input ``lead``, or of its first.
    """

    def __init__(self, leading: int = 1, lead: str = "", axis: int = 0) -> None:
        self.lengths: list[int] = []
        self._lead, self._axis, self._length = lead, axis, 0
        self._leading = leading
        self._first: list[Sample] = []
        self._best: dict[str, tuple[int, Sample]] = {}
        self._reader = BundleReader()
        self._last: list[Entry] = []

    def add(self, sample: Sample) -> None:
        """Consider the next unit."""
        if len(self._first) < self._leading:
            self._first.append(sample)
        try:
            entries = self._reader.read(memoryview(sample.inputs))
        except BadBundle:  # the sandbox will say what is wrong with it
            self.lengths.append(0)
            return
        if entries is self._last:
            self.lengths.append(self._length)
            return
        self._last = entries
        shape = next((one.shape for one in entries if self._lead in ("", one.name)), ())
        self._length = shape[self._axis] if self._axis < len(shape) else 0
        self.lengths.append(self._length)
        tensors = [(one.stop - one.start, max(one.shape[1:], default=1)) for one in entries]
        scores = {
            "largest": sum(size for size, _ in tensors),
            "longest": sum(size * length for size, length in tensors),
        }
        for kind, score in scores.items():
            if kind not in self._best or score > self._best[kind][0]:
                self._best[kind] = score, sample

    def chosen(self) -> list[Sample]:
        """Return the samples in the order of their units."""
        best = (sample for _, sample in self._best.values())
        return sorted({sample.number: sample for sample in (*self._first, *best)}.values())


class InputFiles:
    """Reads a request's files as items, and collects their fingerprint, notes and warnings.

    Attributes:
        marks: The fingerprint of all items in the files, including those that the request omits.
            Calls of ``submit`` and ``map`` in this process are not hashed: they cannot be resumed.
        were_cut: Whether a file of the user's gave more than one item.
    """

    def __init__(
        self, request: SubmitRequest, signature: ModelSignature, rows: Path | None
    ) -> None:
        self.marks = Fingerprint()
        self.notes: list[str] = []
        self.warnings: list[str] = []
        self.were_cut = False
        self._request = request
        self._signature = signature
        self._rows = rows if request.rows is None else None

    def read(self) -> Named:
        """Yield the name and input of each item of the job. Blocks."""
        request = self._request
        split = None if request.reading.split is None else parse_split(request.reading.split)
        chosen = frozenset(request.units)
        paths = input_files(map(Path, request.inputs))
        users = not all(path.suffix == SUFFIX for path in paths)
        marked = request.resume or not all(map(is_lent, paths))
        with nullcontext() if self._rows is None else RowIndexWriter(self._rows) as rows:
            units = units_from_files(
                paths,
                self._signature,
                split,
                columns=request.reading.columns,
                sheet=request.reading.sheet,
                header=request.reading.header,
                rows=rows,
                note=self.notes.append,
                warn=self._warn,
            )
            for place, (name, bundle) in enumerate(units):
                if marked:
                    self.marks.add(name, bundle)
                self.were_cut = users and place >= len(paths)
                if not chosen or place in chosen:
                    yield name, bundle

    def _warn(self, text: str) -> None:
        if self._request.checking.strict:
            raise refused_by_strict([text])
        self.warnings.append(text)


class Items:
    """The items of one job. Its methods block, and raise :class:`P2pfleetError` for bad input.

    Args:
        source: Each item's name and input.
        samples: Sees every item.
        most_bytes: The largest input that is accepted.
        request: The job's terms.

    Attributes:
        names: The names of the items read so far.
        total_bytes: Their total size.
        largest_bytes: The size of the largest.
    """

    def __init__(
        self, source: Named, samples: Samples, most_bytes: int, request: SubmitRequest
    ) -> None:
        self.names = UnitNames()
        self._samples = samples
        self.total_bytes = self.largest_bytes = 0
        self._source = source
        self._unread = self._read(most_bytes, request)
        self._ahead: deque[tuple[bytes, list[int]]] = deque()
        self._has_more = False

    def read_ahead(self) -> None:
        """Read the first items into memory."""
        block, size = list[bytes](), 0
        for bundle in self._unread:
            if max(size, len(bundle)) >= _BLOCK_BYTES:  # a large item stays alone, and uncopied
                self._hold(block)
                block, size = [], 0
            block.append(bundle)
            size += len(bundle)
            if self.total_bytes >= AHEAD_BYTES or len(self.names) >= AHEAD_ITEMS:
                self._has_more = True
                break
        self._hold(block)

    def _hold(self, block: list[bytes]) -> None:
        self._ahead.append((b"".join(block), list(map(len, block))))

    def times_more(self, request: SubmitRequest) -> int:
        """Estimate the ratio of all items to those read so far, from the size of the files."""
        if not self._has_more or not request.inputs or request.units or request.reading.columns:
            return 1
        size = sum(path.stat().st_size for path in input_files(map(Path, request.inputs)))
        return max(1, size // self.total_bytes)

    def __iter__(self) -> Iterator[bytes]:
        """Yield every input, once."""
        while self._ahead:
            yield from _cut(*self._ahead.popleft())
        yield from self._unread

    def close(self) -> None:
        """Stop reading, which deletes a partial row index."""
        self._source.close()

    def _read(self, most_bytes: int, request: SubmitRequest) -> Iterator[bytes]:
        for number, (name, bundle) in enumerate(self._source):
            assert number < MAX_UNITS
            if len(bundle) > self.largest_bytes:
                self.largest_bytes = len(bundle)
                _check_size(name, len(bundle), most_bytes, request)
            self.total_bytes += len(bundle)
            self._samples.add(Sample(number, name, bundle))
            self.names.append(name)
            yield bundle
        if not self.names:
            raise usage_error(
                "There are no inputs, so there is nothing to compute.", "Name at least one file."
            )


def _cut(block: bytes, lengths: list[int]) -> Iterator[bytes]:
    return (block[start:stop] for start, stop in pairwise(accumulate(lengths, initial=0)))


def pack_items(items: Iterable[bytes], size: int, keep: Keep, lock: JobCipher | None) -> UnitTable:
    """Pack ``items`` in batches of ``size`` (1: plain units), encrypted if there is a ``lock``.

    A batch is cut short at twice ``MAX_BATCH_BYTES``. Such a table is only good for
    :func:`stored_items`; ``batch_size`` then gives less than half of ``size``.
    """
    units = items if size == 1 else _batches(items, size)
    if lock is not None:
        units = (lock.unit(n).encrypt("input", data, lock.shrinks) for n, data in enumerate(units))
    return pack(units, keep)


def stored_items(
    packs: Packs, table: UnitTable, unit: int, batched: bool, lock: JobCipher | None
) -> list[bytes]:
    """Read the inputs of one unit's items back from the packs, decrypted. Blocks."""
    data = read_input(packs, table, unit)
    if lock is not None:
        data = lock.unit(unit).decrypt("input", data)
    return decode_inputs(data) if batched else [data]


def _batches(items: Iterable[bytes], size: int) -> Iterator[bytes]:
    batch: list[bytes] = []
    length = 0
    for item in items:
        if batch and (len(batch) == size or length + len(item) > 2 * MAX_BATCH_BYTES):
            yield encode_batch(batch)
            batch, length = [], 0
        batch.append(item)
        length += len(item)
    yield encode_batch(batch)


def _check_size(name: str, size: int, most_bytes: int, request: SubmitRequest) -> None:
    size = encrypted_length(size) if request.privacy.private else size
    if size > most_bytes:
        raise usage_error(
            f"The input {name} is {size / 2**20:.0f} MiB; the memory limit per unit is "
            f"{most_bytes // 2**20} MiB.",
            f"Make {smaller_units(request)}, or raise {option('memory_mb')}.",
        )
