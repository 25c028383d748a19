"""Give a model the pages of documents: their texts, or their pixels."""

import os
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.tasks.listing import Listing, has_rows, resolved
from p2pfleet.tasks.medium import PICTURES, TEXTS, Medium
from p2pfleet.tasks.pages.documents import PDF, document_format
from p2pfleet.tasks.pages.reader import PageReader
from p2pfleet.tasks.pages.split import loaded, with_pages, without_pages

PAGE_PIXELS = 1_024
"""The longer side at which a page of a PDF file is rendered, before it is scaled for an encoder."""


def picture_medium(pages: object) -> Medium:
    """Without the option ``pages``, a TIFF file is one picture, such as a microscope's stack."""
    if pages is None:
        return PICTURES
    read = partial(loaded, partial(PageReader.pixels, longest=PAGE_PIXELS))
    medium = replace(PICTURES, suffixes=(*PICTURES.suffixes, ".pdf"), chunk=4, load=read)
    return with_pages(medium, pages)


def text_medium(source: object, by_column: bool = False, pages: object = None) -> Medium:
    """Return how a model for texts reads ``source``: page by page if it has PDF files.

    A folder with at least as many tables as PDF files is one of tables, with their documentation.
    """
    first = source[0] if isinstance(source, list | tuple) and source else None
    if isinstance(first, str) and first.lower().endswith(".pdf") and os.path.isfile(first):
        raise usage_error(
            f"the list has names of PDF files, such as {first}, but a string is read as a text.",
            "Give pathlib.Path objects to read the files, or a table's column to read the names.",
        )
    count = sum(document_format(one) == PDF for one in files_of(source, _PDF_FILES, by_column))
    if not count or count <= sum(map(has_rows, files_of(source, TEXTS, by_column))):
        return without_pages(TEXTS, pages)
    return with_pages(_PDF_FILES, pages)


def files_of(source: object, medium: Medium, by_column: bool = False) -> list[Path]:
    """Return the files that ``medium`` takes, unless ``source`` is one table or some values."""
    with suppress(P2pfleetError):  # reading reports it
        if isinstance(found := resolved(source, medium, by_column), Listing):
            return [path for _, path in found.files()]
    return []


_PDF_FILES = replace(
    TEXTS, suffixes=(".txt", ".pdf"), chunk=64, sample=(32, 8),
    load=partial(loaded, PageReader.text),
)  # fmt: skip
