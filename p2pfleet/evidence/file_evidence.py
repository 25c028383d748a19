"""The evidence that is saved beside a results file (``protocol/results.md``).

It is a ZIP archive of the job's results folder without outputs, and of a tag for each row. The
folder's signed report has the hashes of the file, in its field ``file``. An HTML report carries
such an archive too, without the tags.
"""

import os
import re
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO

import msgspec

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import sha256
from p2pfleet.durable_file import replacing
from p2pfleet.evidence.reader import Problems, lines, read_report
from p2pfleet.evidence.writer import (
    BATCH_HASHED,
    CERTIFICATES,
    PARTS,
    REPORT,
    RETRY,
    SIGNATURE,
    UNSIGNED_FORMAT,
    keyless,
    part_folder,
)
from p2pfleet.tables.outputs.row_digests import TAG_BYTES, Columns, FileDigests

FORMAT = 1
TAGS = "rows.bin"
_FILES = "|".join(map(re.escape, (*BATCH_HASHED, REPORT, SIGNATURE)))
_MEMBER = re.compile(
    rf"{re.escape(TAGS)}|(?:{PARTS}/[0-9]{{1,6}}/|(?:{RETRY}/){{0,64}})(?:{_FILES})"
)
_UNPACKED_MIN, _UNPACKED_FACTOR = 512 * 2**20, 20
"""An archive may unpack to this size, or to this multiple of its own."""


class SignedColumn(msgspec.Struct, frozen=True):
    """A result column: its ``type`` as in ``row_digests.Columns``, and the hash of its cells."""

    name: str
    type: str
    sha256: str


class SignedFile(msgspec.Struct, frozen=True):
    """The field ``file`` of a report. ``units`` counts the items that the file has results of."""

    format: int
    form: str
    sha256: str
    units: int
    rows: int
    failed: int
    columns: tuple[SignedColumn, ...]
    rows_sha256: str

    @classmethod
    def of(cls, form: str, units: int, columns: Columns, found: FileDigests) -> SignedFile:
        """Describe a file that was just written."""
        signed = tuple(SignedColumn(one, columns[one], found.columns[one]) for one in columns)
        rows, tags = len(found.tags) // TAG_BYTES, sha256(found.tags).hex()
        return cls(FORMAT, form, found.sha256, units, rows, found.failed, signed, tags)


def write_evidence(path: Path, folder: Path, tags: bytes) -> None:
    """Pack a results folder and ``tags`` into ``path`` atomically. Raises OSError."""
    with replacing(path) as part, zipfile.ZipFile(part, "x") as archive:
        for name, data in chain(evidence_files(folder), [(TAGS, tags)]):
            add_member(archive, name, data)


def evidence_files(folder: Path, prefix: str = "") -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of each file of evidence, with those of parts and retries.

    The keys of a private job's outputs are left out, because evidence is passed on to others.
    """
    report = read_report(folder)
    files = {name: (folder / name).read_bytes() for name in (*report.hashed, REPORT)}
    if b'"key"' in files[CERTIFICATES]:
        read = lines(folder / CERTIFICATES, report.line, Problems())
        files[CERTIFICATES] = keyless(line for _, line in read)
        if report.format == UNSIGNED_FORMAT:  # a signed report has both hashes
            report.fields["files"][CERTIFICATES] = sha256(files[CERTIFICATES]).hex()
            files[REPORT] = msgspec.json.encode(report.fields) + b"\n"
    if (folder / SIGNATURE).exists():
        files[SIGNATURE] = (folder / SIGNATURE).read_bytes()
    yield from ((prefix + name, data) for name, data in files.items())
    count = (report.fields.get(PARTS) or {"count": 1})["count"]
    for inner in (*(part_folder(Path(), number) for number in range(1, count)), Path(RETRY)):
        if (folder / inner).is_dir():
            yield from evidence_files(folder / inner, f"{prefix}{inner.as_posix()}/")


def add_member(archive: zipfile.ZipFile, name: str, data: bytes) -> None:
    """Add a compressed file. It is dated 1980, so that the archive does not tell its time."""
    about = zipfile.ZipInfo(name)
    about.external_attr = 0o100644 << 16
    archive.writestr(about, data, zipfile.ZIP_DEFLATED)


@contextmanager
def unpacked(stream: IO[bytes], needed: str = REPORT) -> Iterator[Path]:
    """Yield a temporary folder with the content of an archive that has the file ``needed``.

    Raises:
        Malformed: It is not such an archive.
        OSError: The folder cannot be written.
    """
    with TemporaryDirectory(prefix="p2pfleet-evidence-") as made:
        try:
            with zipfile.ZipFile(stream) as archive:
                _check_members(archive.infolist(), stream.seek(0, os.SEEK_END), needed)
                archive.extractall(made)
        except (zipfile.BadZipFile, zlib.error, EOFError, ValueError, RuntimeError) as error:
            raise Malformed("it is not a complete ZIP archive") from error
        yield Path(made)


def _check_members(members: list[zipfile.ZipInfo], size: int, needed: str) -> None:
    names = [one.filename for one in members]
    if (
        not all(map(_MEMBER.fullmatch, names))
        or len(set(names)) < len(names)
        or needed not in names
    ):
        raise Malformed("it does not have the files of evidence")
    if any(one.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED) for one in members):
        raise Malformed("it uses an unsupported compression method")
    # zipfile reads no more than a member declares.
    if sum(one.file_size for one in members) > max(_UNPACKED_MIN, _UNPACKED_FACTOR * size):
        raise Malformed("it unpacks to more than evidence of its size can")
