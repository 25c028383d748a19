"""Give each page of a PDF or TIFF file a row of its own, and load such a page."""

from __future__ import annotations

import io
import os
import warnings
from collections.abc import Generator, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import count as numbers
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.tasks.generate.pictures.cells import SUFFIXES, BadPage, Picture
from p2pfleet.tasks.generate.pictures.pdf import PdfReader
from p2pfleet.tasks.medium import PICTURES, TEXTS
from p2pfleet.tasks.openai_batch import repeated
from p2pfleet.tasks.sources import BadItem, Chunk, cell_file, item_file

if TYPE_CHECKING:
    from p2pfleet.tasks.pictures.reader import Pixels

PAGE, OTHER_PAGE = "page", "file_page"
"""The column of page numbers, and its name beside a table's own column ``page``."""
CHUNK_PAGES = 4
"""The units of so many rows are in memory together; a colour page has up to 13 MB."""
PDF, TIFF = "PDF", "TIFF"
_SUBFILE_TYPE, _REDUCED_OR_MASK = 254, 0b101


def document_format(source: object) -> str:
    """Return ``PDF`` or ``TIFF`` for a path or a file's bytes that may have pages; else nothing."""
    if isinstance(source, bytes):
        is_tiff = source[:4] in (b"II*\0", b"MM\0*", b"II+\0", b"MM\0+")
        return PDF if source.startswith(b"%PDF") else TIFF if is_tiff else ""
    suffix = source.suffix.lower() if isinstance(source, Path) else ""
    return {".pdf": PDF, ".tif": TIFF, ".tiff": TIFF}.get(suffix, "")


def pages_of(source: Any, pdf: PdfReader) -> Iterator[Picture | BadItem]:
    """Yield the pages of a document. A fault stands for those that cannot be found."""
    count = 0
    try:
        if document_format(source) == PDF:
            count = pdf.count(source)
        else:
            with warnings.catch_warnings(action="ignore"):  # Pillow's name no file
                for _ in _tiff_frames(source):
                    count += 1
        if not count:
            raise BadItem("the file has no pages")
        rest = []
    except BadItem as fault:
        rest = [BadPage(*fault.args)]
        rest[0].page = count + 1
    yield from (Picture(source, number) for number in range(1, count + 1))
    yield from rest


def load_page(source: Any, page: int, longest: int, pdf: PdfReader) -> Pixels:
    """Load a page, from 1. That of a PDF file has ``longest`` pixels. Raises :class:`BadItem`."""
    from p2pfleet.tasks.pictures.reader import load

    if document_format(source) == PDF:
        return pdf.render(source, page, longest)
    with closing(_tiff_frames(source)) as frames:
        if (frame := next(islice(frames, page - 1, None), None)) is None:
            raise BadItem("the file was modified while it was being read")
        # Only the first page can be read with all the bits of deep colour.
        found = load(frame if frame.tell() else source)
        across, down = frame.info.get("dpi", (1, 1))
    stretch = float(across) / float(down) if down else 1
    if 1.5 < stretch < 2.5 and not isinstance(found, np.ndarray):  # the pixels of a fax are tall
        return found.resize((found.width, round(found.height * stretch)))
    return found


def _tiff_frames(source: Path | bytes) -> Generator[Any]:
    """Yield the open file at each of its pages, without thumbnails. Raises :class:`BadItem`."""
    from PIL import Image

    from p2pfleet.tasks.pictures.reader import FORMATS

    if isinstance(source, Path):
        with item_file(source, 2**40):
            pass
    try:
        file = io.BytesIO(source) if isinstance(source, bytes) else source
        Image.init()
        with Image.open(file, formats=[one for one in FORMATS if one in Image.OPEN]) as image:
            image.filename = ""  # or Pillow maps the file, which may change
            for number in numbers():
                try:
                    image.seek(number)
                except EOFError:
                    return
                if not getattr(image, "tag_v2", {}).get(_SUBFILE_TYPE, 0) & _REDUCED_OR_MASK:
                    yield image
    except Exception as error:  # decoders raise many types for damaged files
        raise BadItem(f"the TIFF file cannot be read from here on: {error!s:.200}") from None


def split_pages(chunks: Generator[Chunk]) -> Generator[Chunk]:
    """Implement ``Medium.split``. The rows of files and of documents get the column ``page``."""
    with closing(chunks), closing(PdfReader()) as pdf:
        for chunk in chunks:
            rows = (
                (at, *row)
                for at, item in enumerate(chunk.items)
                for row in _rows_of(item, chunk, pdf)
            )
            while some := list(islice(rows, CHUNK_PAGES)):
                places, items, pages = map(list, zip(*some, strict=True))
                counts = [places.count(at) for at in range(len(chunk.items))]
                own = {OTHER_PAGE if PAGE in chunk.columns.schema.names else PAGE: pages}
                yield replace(repeated(chunk, 0, counts, items, own), numbers=())


def _rows_of(item: object, chunk: Chunk, pdf: PdfReader) -> Iterator[tuple[object, int | None]]:
    """Yield the items that ``item`` becomes, each with its page."""
    cells = item if isinstance(item, tuple) else (item,)
    files = {at: one for at, cell in enumerate(cells) if (one := _document(cell, chunk.folder))}
    if len(files) != 1:  # with several, only files of one page are accepted, when they are loaded
        yield item, 1 if chunk.of_files else None
        return
    ((at, source),) = files.items()
    for number, page in enumerate(pages_of(source, pdf), 1):
        if isinstance(page, BadItem):
            yield page, number if number > 1 or chunk.of_files else None
        else:
            yield (*cells[:at], page, *cells[at + 1 :]) if cells is item else page, number


def _document(cell: object, folder: Path) -> object:
    if isinstance(cell, str) and not cell.strip().lower().endswith((".pdf", ".tif", ".tiff")):
        return None
    is_file = document_format(source := cell_file(cell, folder))
    return (
        source if is_file and (isinstance(source, bytes) or os.path.isfile(str(source))) else None
    )


SHORT_CHUNKS = replace(TEXTS, chunk=CHUNK_PAGES, sample=(8, 2))
WITH_PAGES = replace(SHORT_CHUNKS, split=split_pages)
"""Rows whose cells may be pictures or documents."""
PICTURE_FILES = replace(WITH_PAGES, plural="pictures", suffixes=SUFFIXES, select=PICTURES.select)
"""The same, where a folder's files are the pictures."""
