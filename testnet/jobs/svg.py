"""SVG elements for the examples' pictures, so that the examples need no plotting library."""

from __future__ import annotations

from collections.abc import Iterable
from xml.sax.saxutils import escape

INK, SOFT = "#222222", "#5A6068"


def document(width: int, height: int, title: str, parts: Iterable[str], size: int = 12) -> str:
    """Return an SVG document with ``parts`` on a white background."""
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
        f'viewBox="0 0 {width} {height}" role="img" font-size="{size}" '
        "font-family=\"'DejaVu Sans', Verdana, Helvetica, Arial, sans-serif\">",
        f"<title>{escape(title)}</title>",
        f'<rect width="{width}" height="{height}" fill="#FFFFFF"/>',
    )
    return "\n".join([*head, *parts, "</svg>", ""])


def text(
    x: float, y: float, words: str, *, anchor: str = "start", fill: str = INK, size: int = 0,
    weight: str = "normal",
) -> str:  # fmt: skip
    """Return a ``<text>`` element with ``words`` escaped. Size 0 is the document's."""
    sized = f' font-size="{size}"' if size else ""
    return (
        f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" fill="{fill}"{sized} '
        f'font-weight="{weight}">{escape(words)}</text>'
    )
