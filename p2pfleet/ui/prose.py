"""Turn a project's Markdown into a tree of elements, since the dashboard's page parses no HTML."""

import functools
import re
from html import unescape
from html.parser import HTMLParser
from typing import Any, Final

from p2pfleet.ui.public.render import to_html

TAGS: Final = {
    "p", "br", "hr", "em", "strong", "s", "code", "pre", "a", "ul", "ol", "li", "blockquote",
    "table", "thead", "tbody", "tr", "th", "td", "h4",
}  # fmt: skip
DEPTH_MAX: Final = 24
HTML_MAX: Final = 64 * 1024
"""References and short table rows can expand a hundredfold. Such a text is shown as written."""


def plain_text(markdown: str) -> str:
    """Return the words of ``markdown`` on one line, without its marks."""
    return " ".join(unescape(re.sub(r"<[^>]*>", "", to_html(markdown, ""))).split())


class _Tree(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.open: list[list[Any]] = [[]]

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        # The owner's headings must not pass for the dashboard's.
        tag = "h4" if tag in ("h2", "h3", "h5", "h6") else tag
        parent = self.open[-1]
        if tag in TAGS and len(self.open) <= DEPTH_MAX:
            parent.append([tag, {key: value for key, value in attrs if key in ("href", "start")}])
            parent = parent[-1]
        self.open.append(parent)

    def handle_endtag(self, tag: str) -> None:
        self.open.pop()

    def handle_data(self, data: str) -> None:
        self.open[-1].append(data)


@functools.lru_cache(maxsize=16)
def elements(text: str, title: str) -> list[Any]:
    """Return the blocks of ``text``, each ``[tag, attributes, *children]``; a string is text."""
    html = to_html(text, title)
    if len(html) > HTML_MAX:
        return [["p", {}, text]]
    tree = _Tree()
    tree.feed(html)
    return [block for block in tree.open[0] if not isinstance(block, str)]
