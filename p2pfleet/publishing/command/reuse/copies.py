"""Copy the results of a task's rows, and no others, from other folders for the node."""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from p2pfleet.core.model.needs import MASKS
from p2pfleet.core.model.rows import StoredLayout
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.tensors import decode_bundle, encode_bundle
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.publishing.command.reuse.other_folders import Hit, SourceJob
from p2pfleet.publishing.node.reuse.copy_job import CopiedRows
from p2pfleet.publishing.records.usage import KEY_ENTRY, WHOLE_UNIT, Found
from p2pfleet.runtime.executor.rows import take_rows
from p2pfleet.tables.inputs.bundle_file import SUFFIX, BundleWriter

JOB_ITEMS: Final = 65_536


class _Spool:
    """The items of one future job, whose outputs are like those of ``source``."""

    def __init__(self, path: Path, source: SourceJob, dependence: int) -> None:
        self.name, self.outputs = str(path), BundleWriter(path)
        self.counts, self._lengths, self._sound_ms = list[int](), list[int](), list[int]()
        self._source, self._dependence = source, dependence
        self._keys, self._largest = bytearray(), 0

    def add(self, hit: Hit) -> Iterator[tuple[bytes, Found]]:
        layout, item = hit.job.layout, next(iter(hit.entries.values())).item
        output, offsets = hit.output, [one.offset for one in hit.entries.values()]
        count, length = layout.counts[item], layout.lengths[item : item + 1]
        if layout.step and min(offsets) >= 0 and len(offsets) < count:
            tensors = decode_bundle(output, len(output))
            output = encode_bundle(tuple(take_rows(one, 0, length[0], offsets) for one in tensors))
            count, length, offsets = len(offsets), (len(offsets),), [*range(len(offsets))]
        self.outputs.add(output)
        self._largest, new = max(self._largest, len(output)), len(self.counts)
        self.counts.append(count)
        self._lengths += length
        if layout.sound_ms:
            self._sound_ms.append(layout.sound_ms[item] * count // layout.counts[item])
        for key, offset in zip(hit.entries, offsets, strict=True):
            self._keys += KEY_ENTRY.pack(key, new, offset)
            at = 0 if offset < WHOLE_UNIT else offset
            yield key, Found(self.name, new, at, True, hit.tokens, hit.ended)

    def finish(self) -> CopiedRows:
        self.outputs.close()
        keys, source = Path(self.name).with_suffix(".keys"), self._source
        with os_errors_explained(keys):
            keys.write_bytes(self._keys)
        layout = replace(
            source.layout, counts=tuple(self.counts), lengths=tuple(self._lengths),
            sound_ms=tuple(self._sound_ms),
        )  # fmt: skip
        return CopiedRows(
            self.name, str(keys), StoredLayout.of(layout, 0), self._dependence, self._largest,
            encode(source.manifest), encode(source.options), source.needs,
        )  # fmt: skip


class Copies:
    """Collects results in ``folder``. ``store`` hands some to the node, and returns their job."""

    def __init__(self, folder: Path, store: Callable[[CopiedRows], str]) -> None:
        self._folder, self._store = folder.absolute(), store
        self._open: dict[object, _Spool] = {}
        self._jobs: dict[str | int, str] = {}

    def add(self, hit: Hit) -> dict[bytes, Found]:
        """Copy the rows of ``hit``. Their job has a provisional name until :meth:`stored`."""
        source, dependence = hit.job, next(iter(hit.entries.values())).dependence
        kind = source.layout.part(range(0)), dependence, MASKS in source.needs
        if kind not in self._open:
            path = self._folder / f"copies-{len(self._jobs) + len(self._open)}{SUFFIX}"
            self._open[kind] = _Spool(path, source, dependence)
        found = dict(self._open[kind].add(hit))
        if len(self._open[kind].counts) == JOB_ITEMS:
            self._finish(kind)
        return found

    def stored(self, sources: Sequence[str | int]) -> tuple[str | int, ...]:
        """Store all copies, and return ``sources`` with the ids of their jobs."""
        for kind in list(self._open):
            self._finish(kind)
        return tuple(self._jobs.get(one, one) for one in sources)

    def close(self) -> None:
        """Drop the copies that are not stored."""
        while self._open:
            self._open.popitem()[1].outputs.close()

    def _finish(self, kind: object) -> None:
        rows = self._open.pop(kind).finish()
        self._jobs[rows.outputs] = self._store(rows)
        for file in rows.outputs, rows.keys:
            Path(file).unlink(missing_ok=True)
