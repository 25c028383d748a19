"""Recognise files that have pages, name a page, and read the option that selects some."""

import re
from dataclasses import dataclass
from pathlib import Path

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tables.inputs.file_state import FileState
from p2pfleet.tasks.sources import BadItem

PDF, TIFF = "PDF", "TIFF"
_PDF_HEADER = re.compile(rb"%PDF|.{0,1024}?%PDF-\d\.\d[\r\n]", re.DOTALL)
"""Viewers accept other bytes before it, such as a byte order mark."""
_RANGE = re.compile(r"\s*([1-9]\d{0,8})\s*(?:([-–])\s*([1-9]\d{0,8})?\s*)?")

Selection = tuple[range, ...]
ALL_PAGES: Selection = (range(1, 2**31),)


@dataclass(frozen=True, eq=False)
class Picture:
    """A picture or a page that is not loaded yet.

    Attributes:
        source: A path, a file's bytes, those in base64, a PIL image or an array.
        page: Its number in a PDF or TIFF file, from 1; 0 if the file was not split.
        state: That of the file when its pages were counted.
    """

    source: object
    page: int = 0
    state: FileState = None


class BadPage(BadItem):
    """A document cannot be read from this ``page`` on."""

    page = 0


def document_format(source: object) -> str:
    """Return ``PDF`` or ``TIFF`` for a path or a file's bytes that may have pages; else nothing."""
    if isinstance(source, bytes):
        is_tiff = source[:4] in (b"II*\0", b"MM\0*", b"II+\0", b"MM\0+")
        return TIFF if is_tiff else PDF if _PDF_HEADER.match(source) else ""
    suffix = source.suffix.lower() if isinstance(source, Path) else ""
    return {".pdf": PDF, ".tif": TIFF, ".tiff": TIFF}.get(suffix, "")


def selection(pages: object) -> Selection:
    """Read the option ``pages``, such as ``1,3-10,20-``. Raises :class:`P2pfleetError`."""
    if pages is None:
        return ALL_PAGES
    matches = map(_RANGE.fullmatch, str(pages).split(","))
    found = tuple(
        range(int(one[1]), int(one[3] or (2**31 if one[2] else one[1])) + 1) if one else range(0)
        for one in matches
    )
    if not all(found):
        raise usage_error(
            f"{option('pages')} cannot be {pages!r:.80}.",
            "Give pages from 1, as in 3, 3-10 or 1,5-.",
        )
    return found
