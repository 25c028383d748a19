"""The evidence in a report: the results folder without outputs, as a ZIP archive in a link.

If the archive is too large, the page gives the hash of the folder's ``report.json`` instead, which
contains the hashes of the other files.
"""

from __future__ import annotations

import base64
import io
import re
import shutil
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import msgspec

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import sha256
from p2pfleet.jobs.report.markup import size
from p2pfleet.jobs.results.reader import Problems, lines, read_report
from p2pfleet.jobs.results.writer import (
    BATCH_HASHED,
    CERTIFICATES,
    HASHED,
    REPORT,
    SIGNATURE,
    keyless,
)

EVIDENCE_MAX: Final = 16 * 2**20
"""The largest archive that a page carries, in bytes."""
UNPACKED_MAX: Final = 512 * 2**20
FILES: Final = (*HASHED, REPORT)
SIGNED_FILES: Final = (*FILES, SIGNATURE)
BATCH_FILES: Final = (*BATCH_HASHED, REPORT, SIGNATURE)

_LINK: Final = (
    '<a id="evidence" download="evidence.zip" href="data:application/zip;base64,',
    '">Save the evidence (',
)
_ABSENT: Final = (
    '<span id="evidence">The evidence is too large for a page. It is the results folder whose '
    f"<code>{REPORT}</code> has the SHA-256 <code>",
    "</code>",
)
_HASH: Final = re.compile(r"[0-9a-f]{64}")


def carrying(archive: bytes) -> str:
    """The element that carries ``archive``."""
    return f"{_LINK[0]}{base64.b64encode(archive).decode()}{_LINK[1]}{size(len(archive))})</a>"


def naming(report_sha256: str) -> str:
    """The element that names the results folder with this report."""
    return f"{_ABSENT[0]}{report_sha256}{_ABSENT[1]}.</span>"


def find(text: str) -> tuple[str, bytes | str]:
    """The element in a page's ``text``, and what it holds: an archive, or the hash of a report.

    Raises :class:`Malformed` if there is none, or more than one.
    """
    for (before, after), make in ((_LINK, _archive), (_ABSENT, _named)):
        _, *rest = text.split(before, 2)
        if len(rest) > 1:
            raise Malformed("it carries evidence more than once")
        if rest:
            value, end, _ = rest[0].partition(after)
            if not end:
                raise Malformed("it is cut off")
            return make(value)
    raise Malformed("it carries no evidence")


def _archive(value: str) -> tuple[str, bytes]:
    if len(value) > EVIDENCE_MAX * 4 // 3 + 4:
        raise Malformed("its evidence is too large")
    try:
        archive = base64.b64decode(value, validate=True)
    except ValueError as error:
        raise Malformed("its evidence is damaged") from error
    return carrying(archive), archive


def _named(value: str) -> tuple[str, str]:
    if not _HASH.fullmatch(value):
        raise Malformed("it names no results folder")
    return naming(value), value


def _files(folder: Path) -> tuple[str, ...]:
    signature = (SIGNATURE,) if (folder / SIGNATURE).exists() else ()
    return (*read_report(folder).hashed, REPORT, *signature)


def packed(folder: Path, most: int = EVIDENCE_MAX) -> bytes | None:
    """The evidence of a results folder as an archive; ``None`` if that takes more than ``most``
    bytes. Raises OSError."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name in _files(folder):
            about = zipfile.ZipInfo(name)  # dated 1980: the page tells no time of its making
            about.compress_type = zipfile.ZIP_DEFLATED
            about.external_attr = 0o100644 << 16
            with (folder / name).open("rb") as source, archive.open(about, "w") as target:
                while piece := source.read(2**20):
                    target.write(piece)
                    if buffer.tell() > most:
                        return None
    return buffer.getvalue() if buffer.tell() <= most else None


@contextmanager
def without_keys(folder: Path) -> Iterator[Path]:
    """A folder with the same evidence while the block runs, but for the keys of a private job's
    outputs: a page goes further than a results folder. The folder itself, if there are none."""
    kind = read_report(folder).line
    read = [line for _, line in lines(folder / CERTIFICATES, kind, Problems())]
    if all(line.key is None for line in read):
        yield folder
        return
    with TemporaryDirectory(prefix="p2pfleet-report-") as made:
        bare = Path(made)
        for name in _files(folder):
            shutil.copyfile(folder / name, bare / name)
        data = keyless(read)
        (bare / CERTIFICATES).write_bytes(data)
        if not (bare / SIGNATURE).exists():  # a signed report has both hashes
            report = msgspec.json.decode((bare / REPORT).read_bytes())
            report["files"][CERTIFICATES] = sha256(data).hex()
            (bare / REPORT).write_bytes(msgspec.json.encode(report) + b"\n")
        yield bare


@contextmanager
def unpacked(archive: bytes) -> Iterator[Path]:
    """A folder with what is in ``archive`` while the block runs. Raises :class:`Malformed` for
    anything but the files of :func:`packed`."""
    with TemporaryDirectory(prefix="p2pfleet-evidence-") as made:
        folder = Path(made)
        try:
            _unpack(archive, folder)
        except (zipfile.BadZipFile, zlib.error, EOFError, ValueError, RuntimeError) as error:
            raise Malformed("its evidence is damaged") from error
        yield folder


def _unpack(archive: bytes, folder: Path) -> None:
    left = UNPACKED_MAX
    with zipfile.ZipFile(io.BytesIO(archive)) as opened:
        members = opened.infolist()
        if tuple(member.filename for member in members) not in (FILES, SIGNED_FILES, BATCH_FILES):
            raise Malformed("its evidence does not have the files of a results folder")
        for member in members:
            if member.compress_type != zipfile.ZIP_DEFLATED:
                raise Malformed("its evidence uses an unsupported compression method")
            with opened.open(member) as source, (folder / member.filename).open("wb") as target:
                while piece := source.read(2**20):
                    left -= len(piece)
                    if left < 0:
                        raise Malformed("its evidence is too large")
                    target.write(piece)
