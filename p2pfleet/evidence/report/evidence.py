"""The evidence in a report: the results folder without outputs, as a ZIP archive in a link.

If the archive is too large, the page gives the hash of the folder's ``report.json`` instead, which
contains the hashes of the other files.
"""

import base64
import io
import re
import zipfile
from pathlib import Path
from typing import Final

from p2pfleet.core.errors import Malformed
from p2pfleet.evidence.file_evidence import add_member, evidence_files
from p2pfleet.evidence.report.markup import size
from p2pfleet.evidence.writer import REPORT

EVIDENCE_MAX: Final = 16 * 2**20
"""The largest archive that a page carries, in bytes."""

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


def packed(folder: Path, most: int = EVIDENCE_MAX) -> bytes | None:
    """Return the evidence of a results folder as an archive; ``None`` if it exceeds ``most``."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, data in evidence_files(folder):
            add_member(archive, name, data)
            if buffer.tell() > most:
                break
    return buffer.getvalue() if buffer.tell() <= most else None
