"""Give each page of a PDF or TIFF file a row of its own."""

import os
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tasks.medium import Medium
from p2pfleet.tasks.openai_batch import repeated
from p2pfleet.tasks.pages.documents import ALL_PAGES, Picture, Selection, document_format, selection
from p2pfleet.tasks.pages.reader import PageReader
from p2pfleet.tasks.sources import BadItem, Chunk, cell_file

PAGE, OTHER_PAGE = "page", "file_page"
"""The column of page numbers, and its name beside a table's own column ``page``."""


def with_pages(medium: Medium, pages: object = None) -> Medium:
    """Return ``medium`` with a row for each page, or for those that the option ``pages`` names."""
    return replace(medium, split=partial(_split, medium.chunk, selection(pages)))


def without_pages(medium: Medium, pages: object) -> Medium:
    """Return ``medium``. Raises :class:`P2pfleetError` if the option ``pages`` is given."""
    if pages is not None:
        raise usage_error(
            f"{option('pages')} does not apply to this input and model.",
            "Omit it. It selects pages of PDF files, and for pictures also of TIFF files.",
        )
    return medium


def loaded(
    read: Callable[[PageReader, Picture], object], chunks: Generator[Chunk]
) -> Generator[Chunk]:
    """Implement ``Medium.load``: replace each page by what ``read`` gives, or by its fault."""

    def value(item: object) -> object:
        try:
            return read(reader, item) if isinstance(item, Picture) else item
        except BadItem as fault:
            return fault.with_traceback(None)

    with closing(chunks), closing(PageReader()) as reader:
        for chunk in chunks:
            yield replace(chunk, items=list(map(value, chunk.items)))


def _split(size: int, wanted: Selection, chunks: Generator[Chunk]) -> Generator[Chunk]:
    """The rows of files and of documents get the column ``page``."""
    count = 0
    with closing(chunks), closing(PageReader()) as reader:
        for chunk in chunks:
            rows = (
                (at, *row)
                for at, item in enumerate(chunk.items)
                for row in _rows_of(item, chunk, reader, wanted)
            )
            while some := list(islice(rows, size)):
                places, items, pages = map(list, zip(*some, strict=True))
                each, count = Counter(places), count + len(some)
                counts = [each[at] for at in range(len(chunk.items))]
                own = {OTHER_PAGE if PAGE in chunk.columns.schema.names else PAGE: pages}
                yield replace(repeated(chunk, 0, counts, items, own), numbers=())
    if not count and wanted != ALL_PAGES:
        raise usage_error(f"no file has the pages that {option('pages')} names.", "Name others.")


def _rows_of(
    item: object, chunk: Chunk, reader: PageReader, wanted: Selection
) -> Iterator[tuple[object, int | None]]:
    """Yield the items that ``item`` becomes, each with its page."""
    cells = item if isinstance(item, tuple) else (item,)
    files = {at: one for at, cell in enumerate(cells) if (one := _document(cell, chunk.folder))}
    if len(files) != 1:  # with several, only files of one page are accepted, when they are loaded
        if not chunk.of_files or any(1 in one for one in wanted):
            yield item, 1 if chunk.of_files else None
        return
    ((at, source),) = files.items()
    for number, page in enumerate(reader.pages(source), 1):
        if isinstance(page, BadItem):
            yield page, number if number > 1 or chunk.of_files else None
        elif any(number in one for one in wanted):
            yield (*cells[:at], page, *cells[at + 1 :]) if cells is item else page, number


def _document(cell: object, folder: Path) -> object:
    if isinstance(cell, str) and not cell.strip().lower().endswith((".pdf", ".tif", ".tiff")):
        return None
    is_file = document_format(source := cell_file(cell, folder))
    return (
        source if is_file and (isinstance(source, bytes) or os.path.isfile(str(source))) else None
    )
