"""Count the pages of PDF and TIFF files, and load one as pixels or as text."""

from __future__ import annotations

import io
import warnings
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from itertools import count as numbers
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.tables.inputs.file_state import file_state
from p2pfleet.tasks.pages.documents import PDF, BadPage, Picture, document_format
from p2pfleet.tasks.pages.pdf import FILE_BYTES, PdfReader
from p2pfleet.tasks.sources import MODIFIED, BadItem, item_file

if TYPE_CHECKING:
    from p2pfleet.tasks.pictures.reader import Pixels

_SUBFILE_TYPE, _REDUCED_OR_MASK = 254, 0b101
_ORIENTATION, _FIRST_SIDEWAYS = 274, 5


class PageReader:
    """Keeps the last file open, so that reading its pages in order takes linear time.

    Close it after the last page. Its methods raise :class:`BadItem`, unless they say otherwise.
    """

    def __init__(self) -> None:
        self._pdf = PdfReader()
        self._last = Picture(None)
        self._frames: Generator[Any] | None = None

    def close(self) -> None:
        """Close its files."""
        self._pdf.close()
        self._close_frames()

    def pages(self, source: Any) -> Iterator[Picture | BadPage]:
        """Yield the pages of a document. A fault stands for those that cannot be found."""
        count, state = 0, file_state(source) if isinstance(source, Path) else None
        try:
            if document_format(source) == PDF:
                count = self._pdf.count(source)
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
        yield from (Picture(source, number, state) for number in range(1, count + 1))
        yield from rest

    def text(self, page: Picture) -> str:
        """Return the text of a page of a PDF file, with the values of its form."""
        with _unchanged(page) as source:
            return self._pdf.text(source, page.page)

    def pixels(self, page: Picture, longest: int) -> Pixels:
        """Load a page. That of a PDF file has ``longest`` pixels."""
        from p2pfleet.tasks.pictures.reader import load

        with _unchanged(page) as source:
            if document_format(source) == PDF:
                return self._pdf.render(source, page.page, longest)
            frame = self._frame(page)
            across, down = map(float, frame.info.get("dpi", (1, 1)))
            if frame.getexif().get(_ORIENTATION, 1) >= _FIRST_SIDEWAYS:
                across, down = down, across
            # Only the first page can be read with all the bits of deep colour.
            found = load(frame if frame.tell() else source)
        finest = max(across, down)
        is_fax = 1.5 * min(across, down) < finest < 2.5 * min(across, down)  # its pixels are tall
        if not is_fax or isinstance(found, np.ndarray):
            return found
        size = round(found.width * finest / across), round(found.height * finest / down)
        return found.resize(size)

    def _frame(self, page: Picture) -> Any:
        last, self._last = self._last, Picture(None)
        follows = last.source is page.source and last.page < page.page
        if not follows or self._frames is None:
            self._close_frames()
            self._frames, last = _tiff_frames(page.source), Picture(None)
        for _ in range(last.page, page.page):
            if (frame := next(self._frames, None)) is None:
                raise BadItem(MODIFIED)
        self._last = page
        return frame

    def _close_frames(self) -> None:
        if self._frames is not None:
            with closing(self._frames):
                self._frames = None


@contextmanager
def _unchanged(page: Picture) -> Iterator[Any]:
    """Yield the page's file. An open file has the tables of its old content, so none may change."""
    if not isinstance(source := page.source, Path):
        yield source
        return
    with item_file(source, FILE_BYTES):
        if page.state not in (None, file_state(source)):
            raise BadItem(MODIFIED)
        yield source


def _tiff_frames(source: Any) -> Generator[Any]:
    """Yield the open file at each of its pages, without thumbnails. Raises :class:`BadItem`."""
    from PIL import Image

    from p2pfleet.tasks.pictures.reader import FORMATS

    if isinstance(source, Path):
        with item_file(source, FILE_BYTES):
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
