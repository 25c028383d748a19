"""Small PDF files, written by hand. PDFium finds their objects without a table of them."""

from pathlib import Path

import pypdfium2

HELVETICA = "/F<</Type/Font/Subtype/Type1/BaseFont/Helvetica>>"


def stream(content, entries=""):
    return f"<<{entries}/Length {len(content)}>>stream\n{content}\nendstream"


def line(text, font="F"):
    return f"BT/{font} 12 Tf 10 50 Td({text})Tj ET "


def pdf_file(path, content, size=(200, 100), page="", catalog="", more=(), fonts="", pictures=""):
    """Write one page. The objects in ``more`` are numbered from 5."""
    objects = [
        f"<</Type/Catalog/Pages 2 0 R{catalog}>>", "<</Type/Pages/Kids[3 0 R]/Count 1>>",
        f"<</Type/Page/Parent 2 0 R/MediaBox[0 0 {size[0]} {size[1]}]/Contents 4 0 R"
        f"/Resources<</Font<<{HELVETICA}{fonts}>>/XObject<<{pictures}>>>>{page}>>",
        stream(content), *more,
    ]  # fmt: skip
    body = "".join(f"{at} 0 obj\n{one}\nendobj\n" for at, one in enumerate(objects, 1))
    Path(path).write_text(f"%PDF-1.7\n{body}trailer<</Root 1 0 R>>\n%%EOF\n")
    return Path(path)


def merged(path, *files):
    """Copy the pages of ``files`` into one file, as tools for merging do."""
    whole = pypdfium2.PdfDocument.new()
    for file in files:
        whole.import_pages(
            pypdfium2.PdfDocument(file if isinstance(file, bytes) else file.read_bytes())
        )
    whole.save(path)
    return Path(path)


def book(path, *texts):
    """Write a page for each text."""
    return merged(path, *[pdf_file(path, line(one), (900, 100)).read_bytes() for one in texts])
