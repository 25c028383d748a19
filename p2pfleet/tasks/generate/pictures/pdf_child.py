"""Count and render the pages of PDF files. ``pdf`` runs this file as a program with limits.

A request is a JSON line ``[document, page, longest]``. The document is a path, the number of its
bytes that follow, or null for the last one. Page 0 asks for the number of pages. A reply is a JSON
line: that number, a fault as a text, or ``[width, height]`` followed by the pixels in RGB.
"""

from __future__ import annotations

import json
import sys
from typing import Any

import pypdfium2

from p2pfleet.system.processes import limit_self

MEMORY_BYTES = 2 * 2**30


def _open(source: str | bytes) -> Any:
    document = pypdfium2.PdfDocument(source)
    document.init_forms()  # or the values in a form's fields are left out
    return document


def _render(document: Any, number: int, longest: int) -> tuple[list[int], bytes]:
    """Scale the page to a size. By dots an inch, a page of 200 inches would fill the memory."""
    page = document[number - 1]
    try:
        bitmap = page.render(scale=(longest - 0.01) / max(page.get_size()), rev_byteorder=True)
        picture = bitmap.to_pil().convert("RGB")
        if all(low == high for low, high in picture.getextrema()):
            _check_scans(page)
    finally:
        page.close()
    return list(picture.size), picture.tobytes()


def _check_scans(page: Any) -> None:
    """PDFium leaves out a picture that it cannot decode, and the page would pass for blank."""
    for picture in page.get_objects([pypdfium2.raw.FPDF_PAGEOBJ_IMAGE]):
        try:
            picture.get_bitmap()
        except pypdfium2.PdfiumError:
            raise ValueError("a picture on this page is damaged") from None


def main() -> None:
    """Answer standard input on standard output."""
    limit_self(MEMORY_BYTES)
    document: Any = None
    while line := sys.stdin.buffer.readline():
        source, number, longest = json.loads(line)
        reply: object
        try:
            if source is not None:
                document = None
                document = _open(sys.stdin.buffer.read(source) if type(source) is int else source)
            reply, pixels = _render(document, number, longest) if number else (len(document), b"")
        except Exception as error:  # the library raises several types for damaged files
            reply, pixels = str(error)[:200] or type(error).__name__, b""
        sys.stdout.buffer.write(json.dumps(reply).encode() + b"\n" + pixels)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
