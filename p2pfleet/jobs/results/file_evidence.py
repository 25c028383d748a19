"""The evidence that is saved beside a results file (``protocol/results.md``).

It is a ZIP archive of the job's results folder without outputs, and of a tag for each row. The
folder's signed report has the hashes of the file, in its field ``file``.
"""

from __future__ import annotations

import re
import shutil
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from p2pfleet.adapters.inputs.reading import open_regular
from p2pfleet.adapters.outputs.row_digests import TAG_BYTES, Columns, FileDigests
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import sha256
from p2pfleet.durable_file import replacing
from p2pfleet.jobs.results.writer import BATCH_HASHED, PARTS, REPORT, RETRY, SIGNATURE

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
    """Add ``tags`` to a results folder, and pack it into ``path`` atomically. Raises OSError."""
    (folder / TAGS).write_bytes(tags)
    with replacing(path) as part, zipfile.ZipFile(part, "x") as archive:
        for file in sorted(one for one in folder.rglob("*") if one.is_file()):
            about = zipfile.ZipInfo(file.relative_to(folder).as_posix())
            about.compress_type, about.file_size = zipfile.ZIP_DEFLATED, file.stat().st_size
            about.external_attr = 0o100644 << 16
            with file.open("rb") as source, archive.open(about, "w") as target:
                shutil.copyfileobj(source, target)


@contextmanager
def unpacked(path: Path) -> Iterator[Path]:
    """Yield a temporary folder with the content of the archive ``path``.

    Raises:
        Malformed: It is not such an archive.
        OSError: The folder cannot be written.
    """
    with TemporaryDirectory(prefix="p2pfleet-evidence-") as made, open_regular(path) as stream:
        try:
            with zipfile.ZipFile(stream) as archive:
                _check_members(archive.infolist(), path.stat().st_size)
                archive.extractall(made)
        except (zipfile.BadZipFile, zlib.error, EOFError, ValueError, RuntimeError) as error:
            raise Malformed("it is not a complete ZIP archive") from error
        yield Path(made)


def _check_members(members: list[zipfile.ZipInfo], size: int) -> None:
    names = [one.filename for one in members]
    if not all(map(_MEMBER.fullmatch, names)) or len(set(names)) < len(names) or TAGS not in names:
        raise Malformed("it does not have the files of evidence")
    if any(one.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED) for one in members):
        raise Malformed("it uses an unsupported compression method")
    # zipfile reads no more than a member declares.
    if sum(one.file_size for one in members) > max(_UNPACKED_MIN, _UNPACKED_FACTOR * size):
        raise Malformed("it unpacks to more than evidence of its size can")
