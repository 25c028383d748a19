"""Find the rows that this machine has computed in the user's other data folders.

The client reads them, because a node that runs as a service may not. It changes nothing there, and
a folder that cannot be read only has no rows.
"""

from array import array
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import accumulate, groupby
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from p2pfleet.adapters.store.folder_reader import FolderReader
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.ids import Cid, JobId, cid_from_sha256
from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.core.wire.batches import HEAD_BYTES
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate, Manifest
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.tables import decode_table, needs_of, options_of
from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.publishing.node.results.answers import arrays_of
from p2pfleet.publishing.node.reuse.index import DEPENDENT, UNTESTED, Entry, KeyIndex
from p2pfleet.publishing.node.reuse.usable import GONE, IN_PROJECT, IN_UNITS, usable
from p2pfleet.publishing.node.reuse.weaker_terms import weaker_own_term
from p2pfleet.publishing.records.earlier_keys import folder_cipher
from p2pfleet.publishing.records.job_note import SUBMITTED, JobNote
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.usage import RowFolder
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.runtime.crypto.signing import stored_manifest
from p2pfleet.sandbox.inside.bundle import BadBundle, BundleReader

_UNREADABLE: Final = (
    OSError, LookupError, P2pfleetError, Malformed, BadBundle, msgspec.MsgspecError,
)  # fmt: skip


@dataclass
class SourceJob:
    """A job of another folder.

    ``units`` has the file of each unit whose hash was checked, and the offsets of its records. A
    sorted table needs some rows of every unit in each window, and must not hash them all again.
    An encrypted unit has its CID instead of a file, and the ``last`` one read stays decrypted.
    """

    manifest: Manifest
    options: RunOptions
    needs: tuple[str, ...]
    layout: RowLayout
    lock: JobCipher | None = None
    units: dict[int, tuple[Path | Cid, Sequence[int]] | str] = field(default_factory=dict)
    last: tuple[int, bytes] = (-1, b"")

    def decrypted(self, reader: FolderReader, unit: int, cid: Cid) -> bytes:
        """Return the output of a unit of an encrypted job."""
        assert self.lock is not None
        if self.last[0] != unit:
            self.last = unit, self.lock.unit(unit).decrypt("output", reader.read(cid)[0])
        return self.last[1]


class Hit(NamedTuple):
    """An item of ``job`` whose ``output`` answers the keys of ``entries``."""

    job: SourceJob
    entries: dict[bytes, Entry]
    output: bytes
    tokens: int
    ended: bool


class OtherFolders:
    """Those of ``folders`` that have rows of ``model``, for a task in ``data_dir``. Blocks.

    Attributes:
        has_rows: Any of them has. The node itself reads the subfolders of ``data_dir``, so they are
            not among ``folders``.
    """

    def __init__(
        self, folders: Sequence[RowFolder], data_dir: Path, model: str, request: SubmitRequest
    ) -> None:
        self._model, self._request = model, request
        self._jobs: dict[tuple[Path, JobId], SourceJob | str] = {}
        tested = {one: self._dependences(one.inside or one.path) for one in folders}
        self.has_rows = any(tested.values())
        self.folders = [one for one in folders if tested[one] and one.inside != data_dir]
        own = self._dependences(data_dir) if self.folders else set()
        self._whole_units = own.union(*tested.values()) - {UNTESTED} == {DEPENDENT}

    def _dependences(self, folder: Path) -> set[int]:
        with suppress(*_UNREADABLE), closing(KeyIndex(folder, read_only=True)) as index:
            return index.dependences(self._model)
        return set()

    def find(self, missing: dict[bytes, str]) -> Iterator[Hit]:
        """Take the keys that have a result out of ``missing``, and give the others a cause."""
        for folder in self.folders:
            known: dict[bytes, list[Entry]] = {}
            index = KeyIndex(folder.inside or folder.path, read_only=True)
            with suppress(*_UNREADABLE), closing(index):
                known = index.find(self._model, list(missing))
            with FolderReader(folder.path) as reader:
                while known := {key: one for key, one in known.items() if one and key in missing}:
                    tried = sorted((some.pop(0), key) for key, some in known.items())
                    for _, pairs in groupby(tried, lambda pair: pair[0][:2]):
                        entries = {key: entry for entry, key in pairs}
                        try:
                            hit = self._read(reader, folder.is_local, entries)
                        except _UNREADABLE:
                            hit = GONE
                        if isinstance(hit, str):
                            rows = (key for key, one in entries.items() if one.offset >= 0)
                            missing |= {key: missing[key] or hit for key in rows}
                            continue
                        for key in hit.entries:
                            del missing[key]
                        yield hit

    def _read(self, reader: FolderReader, local: bool, entries: dict[bytes, Entry]) -> Hit | str:
        """Read the one item of ``entries``, or return the cause for which it is not used."""
        name, item, _, _ = first = next(iter(entries.values()))
        if (reader.data_dir, name) not in self._jobs:
            self._jobs[reader.data_dir, name] = self._admit(reader, name)
        if isinstance(job := self._jobs[reader.data_dir, name], str):
            return job
        unit, at = divmod(item, job.options.batch or 1)
        if unit not in job.units:
            job.units[unit] = GONE  # unless it can be read
            job.units[unit] = _locate(reader, name, job, unit, local)
        if isinstance(place := job.units[unit], str):
            return place
        if first.needs_unit(self._whole_units):
            return IN_UNITS
        start, end = place[1][2 * at : 2 * at + 2]
        if start == end:  # the item has failed
            return ""
        if isinstance(place[0], Path):
            with place[0].open("rb") as file:
                file.seek(start)
                bundle = file.read(end - start)
        else:
            bundle = job.decrypted(reader, unit, place[0])[start:end]
        ends = job.options.decoding.end_tokens if job.options.decoding else ()
        if (output := usable(job.layout, item, arrays_of(bundle, BundleReader()), ends)) is None:
            return ""
        entries = {key: one for key, one in entries.items() if output.answers(one.offset)}
        return Hit(job, entries, bundle, output.tokens, output.ended) if entries else ""

    def _admit(self, reader: FolderReader, job: JobId) -> SourceJob | str:
        stored, note = reader.store.job(job), JobNote.read(reader.data_dir / SUBMITTED, job.hex())
        if stored is None or note.layout is None:
            return ""
        if term := weaker_own_term(SubmitRequest.from_flat(note.request), self._request):
            return term
        manifest = stored_manifest(stored.manifest)
        table = decode_table(reader.read(manifest.table)[0])
        lock = folder_cipher(reader.data_dir, table, manifest)
        return SourceJob(manifest, options_of(table), needs_of(table), note.layout.layout(), lock)


def _locate(
    reader: FolderReader, name: JobId, job: SourceJob, unit: int, local: bool
) -> tuple[Path | Cid, Sequence[int]] | str:
    """Return the file of a unit of this machine's, and the start and end of each of its items."""
    rows = [one for _, state, one in reader.store.units_among(name, [unit]) if state == "settled"]
    if not rows:
        return ""
    certificate: Certificate = decode(rows[0], Certificate, MAX_FRAME_BYTES)
    if not local and (certificate.audit is None or certificate.votes):
        return IN_PROJECT
    cid = cid_from_sha256(certificate.digest)
    data, path, start = (job.decrypted(reader, unit, cid), cid, 0) if job.lock else reader.read(cid)
    head, steps = HEAD_BYTES if job.options.batch else 0, list[int]()
    for item in Batching.of(job.options, job.manifest).split(unit, data):
        steps += (head + len(item.encode()), 0) if isinstance(item, str) else (head, len(item))
    return path, array("Q", accumulate(steps, initial=start))[1:]
