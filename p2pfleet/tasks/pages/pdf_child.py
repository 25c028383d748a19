"""Count, render and read the pages of PDF files. ``pdf`` runs this file as a program with limits.

A request is a JSON line ``[document, page, longest]``. The document is a path, the number of its
bytes that follow, or null for the last one. Page 0 asks for the number of pages, and a ``longest``
of 0 for a page's text. A reply is a JSON line ``[is_open, result]``. The result is a fault, or
numbers, of which the first counts the bytes that follow: the text in UTF-8, or the pixels in RGB.

PDFium leaves out whatever it cannot draw or read, and reports nothing. So this asks it.
"""

import ctypes
import json
import re
import sys
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pypdfium2
from pypdfium2 import raw

from p2pfleet.system.processes import limit_self

MEMORY_BYTES = 2 * 2**30
COVER_PAGES = 3
"""The pages of a portfolio only ask for another viewer."""
STAMP_CHARACTERS, SCAN_SHARE = 150, 0.7
"""With less text, a page whose pictures cover this share of it is a scan with a stamp."""
PROBED_CHARACTERS, UNMAPPED_SHARE = 24, 0.3
USE_GENERATE = "read it with generate and a model that sees (p2pfleet manual documents)"
_BEYOND_LATIN = re.compile(r"[^\s\x00-\u024f\u2000-\u2bff\ue000-\uf8ff\ufb00-\ufb06\ufe00-\uffff]")
_END_HYPHEN = re.compile(r"(?<=(.))\ufffe(?=(.?))")  # PDFium's mark for one at the end of a line
_PRIVATE_USE = range(0xE000, 0xF900)
_LIST = raw.FPDF_FORMFIELD_LISTBOX

Reply = tuple[list[int], bytes]


class _Portfolio:
    """Searches a saved copy of a document, since PDFium does not show its catalogue."""

    tail = b""
    is_found = False

    def write(self, data: Any) -> None:
        self.tail = self.tail[-32:] + bytes(data)
        self.is_found |= bool(re.search(rb"/Collection\s*(<<|\d+ \d+ R)", self.tail))


def _open(source: str | bytes) -> Any:
    document = pypdfium2.PdfDocument(source)
    if document.get_formtype() == raw.FORMTYPE_XFA_FULL:
        raise ValueError("it is an XFA form; print it to a PDF file with Acrobat")
    # Only then are the values of fields drawn. A merged file can have fields without a form.
    document.get_formtype = lambda: raw.FORMTYPE_ACRO_FORM
    document.init_forms()
    if len(document) <= COVER_PAGES and document.count_attachments():
        document.save(copy := _Portfolio())
        if copy.is_found:
            raise ValueError("it is a portfolio; extract its files, as with pdfdetach -saveall")
    return document


def _render(document: Any, number: int, longest: int) -> Reply:
    """Scale the page to a size. By dots an inch, a page of 200 inches would fill the memory."""
    with closing(document[number - 1]) as page:
        bitmap = page.render(scale=(longest - 0.01) / max(page.get_size()), rev_byteorder=True)
        picture = bitmap.to_pil().convert("RGB")
        _check_pictures(page)
        _check_fonts(page.get_textpage())
    return list(picture.size), picture.tobytes()


def _check_pictures(page: Any) -> None:
    for picture in page.get_objects([raw.FPDF_PAGEOBJ_IMAGE]):
        try:
            picture.get_bitmap().close()
        except pypdfium2.PdfiumError:
            raise ValueError("a picture on this page is damaged or too large") from None


def _check_fonts(texts: Any) -> None:
    """PDFium has Latin fonts of its own. Any other character needs the file's or the system's."""
    if not _BEYOND_LATIN.search(texts.get_text_range()):
        return
    for at in range(texts.count_chars()):
        if not _BEYOND_LATIN.match(letter := chr(raw.FPDFText_GetUnicode(texts, at))):
            continue
        run = raw.FPDFText_GetTextObject(texts, at)
        font = raw.FPDFTextObj_GetFont(run)
        is_hidden = raw.FPDFTextObj_GetTextRenderMode(run) == raw.FPDF_TEXTRENDERMODE_INVISIBLE
        if is_hidden or raw.FPDFFont_GetIsEmbedded(font) or not letter.isalnum():
            continue
        if not raw.FPDFFont_GetGlyphPath(font, ord(letter), 1):
            raw.FPDFFont_GetBaseFontName(font, name := ctypes.create_string_buffer(256), 256)
            raise ValueError(
                f"neither it nor this machine has its font {name.value.decode(errors='replace')}; "
                f"install a font with {letter}, such as Noto"
            )


def _text(document: Any, number: int) -> Reply:
    page = document[number - 1]
    if entries := list(_entries(document, page)):
        raw.FPDFPage_Flatten(page, raw.FLAT_NORMALDISPLAY)
        page.close()
        page = document[number - 1]
    with closing(page):
        texts = page.get_textpage()
        text = _END_HYPHEN.sub(_hyphen, texts.get_text_range()).replace("\r\n", "\n")
        drawn = "".join(text.split()) if entries else ""
        lines = [text, *(one for one in entries if "".join(one.split()) not in drawn)]
        if not (text := "\n".join(lines).strip()):
            raise LookupError("the page has no text")
        if len(text) < STAMP_CHARACTERS and _is_scan(page):
            raise LookupError("the page is a picture with only a few words of text")
        if _is_garbled(texts):
            raise LookupError("the page's fonts do not say which letters they show")
    return [], text.encode(errors="replace")


def _hyphen(found: re.Match[str]) -> str:
    """Keep that of "COVID-19" or "Smith-Jones"."""
    return "" if found[1].islower() and found[2].islower() else "-"


def _entries(document: Any, page: Any) -> Iterator[str]:
    """For each annotation with text, yield what its drawing may lack: a choice, or typed words."""
    for at in range(raw.FPDFPage_GetAnnotCount(page)):
        one, form = raw.FPDFPage_GetAnnot(page, at), document.formenv
        if (kind := raw.FPDFAnnot_GetSubtype(one)) == raw.FPDF_ANNOT_FREETEXT:
            yield _string(raw.FPDFAnnot_GetStringValue, one, b"Contents")
        elif (
            raw.FPDFAnnot_IsChecked(form, one) or raw.FPDFAnnot_GetFormFieldType(form, one) == _LIST
        ):
            name = _string(raw.FPDFAnnot_GetFormFieldName, form, one)
            yield f"{name}: {_string(raw.FPDFAnnot_GetFormFieldValue, form, one)}"
        elif kind in (raw.FPDF_ANNOT_WIDGET, raw.FPDF_ANNOT_STAMP):
            yield ""
        raw.FPDFPage_CloseAnnot(one)


def _string(get: Any, *of: object) -> str:
    letters = (raw.FPDF_WCHAR * (get(*of, None, 0) // 2))()
    get(*of, letters, ctypes.sizeof(letters))
    return bytes(letters)[:-2].decode("utf-16-le", "replace")


def _is_scan(page: Any) -> bool:
    area = 0.0
    for picture in page.get_objects([raw.FPDF_PAGEOBJ_IMAGE]):
        scale, inner = 1.0, picture
        while inner is not None:  # a picture is a unit square, within any forms
            a, b, c, d, _, _ = inner.get_matrix().get()
            scale, inner = scale * abs(a * d - b * c), inner.container
        area += scale
    return bool(area > SCAN_SHARE * page.get_width() * page.get_height())


def _is_garbled(texts: Any) -> bool:
    """Without a mapping to Unicode, PDFium returns a font's own codes, which are often letters."""
    count, faults, letters = texts.count_chars(), 0, 0
    for at in range(0, count, 1 + count // PROBED_CHARACTERS):
        if not raw.FPDFText_IsGenerated(texts, at):
            code, letters = raw.FPDFText_GetUnicode(texts, at), letters + 1
            is_unmapped = raw.FPDFText_HasUnicodeMapError(texts, at) == 1
            faults += is_unmapped or code in _PRIVATE_USE or code == 0xFFFD
    return faults > UNMAPPED_SHARE * letters


def _answer(document: Any, number: int, longest: int) -> Reply:
    if not number:
        return [len(document)], b""
    return _render(document, number, longest) if longest else _text(document, number)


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
            numbers, data = _answer(document, number, longest)
            reply = [len(data), *numbers]
        except LookupError as error:
            reply, data = f"{error}; {USE_GENERATE}", b""
        except Exception as error:  # the library raises several types for damaged files
            reason = str(error)[:200].rstrip(".") or type(error).__name__
            reason = "it needs a password" if "password" in reason else reason
            reason = "it is damaged or of another kind" if "Data format" in reason else reason
            reply, data = f"the PDF file cannot be read: {reason}", b""
        sys.stdout.buffer.write(json.dumps([document is not None, reply]).encode() + b"\n" + data)
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
