"""Start a dashboard, and check its layout in a browser."""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import contextmanager
from pathlib import Path

from tests.e2e.local import COMMAND
from tests.support.waiting import PATIENCE_S

BROKEN_WORDS = r"""() => {
    const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT), broken = [];
    for (let text; (text = texts.nextNode()); ) {
        for (const { 0: word, index } of text.data.matchAll(/\S{21,}|\w+/g)) {
            const range = new Range();
            range.setStart(text, index);
            range.setEnd(text, index + word.length);
            const lines = new Set([...range.getClientRects()].map(({ top }) => Math.round(top)));
            if (lines.size > 1 && word.length <= 20) broken.push(word);
        }
    }
    return broken;
}"""

CROWDED_LABELS = """() => {
    const card = document.querySelector(".graph")?.closest(".card").getBoundingClientRect();
    const parts = [...document.querySelectorAll(".named :is(.disc, .label > *)")].map((part) => {
        const range = new Range();
        range[part.matches(".disc") ? "selectNode" : "selectNodeContents"](part);
        return [part.closest(".vertex"), part, range.getBoundingClientRect()];
    });
    const meet = (a, b) =>
        a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
    const covers = (vertex, part, box) => ([other, next, beside]) =>
        next !== part && (other !== vertex || next.matches(".disc")) && meet(box, beside);
    return parts
        .filter(([vertex, part, box]) =>
            box.left < card.left || box.right > card.right || parts.some(covers(vertex, part, box)))
        .map(([vertex]) => vertex.textContent);
}"""


def visit(page, url, width):
    page.set_viewport_size({"width": width, "height": 800})
    page.goto(url)


def check_layout(page, name, injected="main img, main b"):
    """Nothing is wider than the window, no short word is broken, and no text became markup.

    The graph's nodes and names neither overlap nor leave their card.

    PICTURES names a folder.
    """
    width = page.viewport_size["width"]
    assert page.evaluate("document.documentElement.scrollWidth") == width
    assert page.evaluate(BROKEN_WORDS) == []
    assert page.evaluate(CROWDED_LABELS) == []
    assert page.locator(injected).count() == 0
    if folder := os.environ.get("PICTURES"):
        page.screenshot(path=Path(folder) / f"{name}-{width}.png", full_page=True)


def check_looks(page, name, **more):
    """Check the layout on a phone and on a desktop, dark and light."""
    for scheme in ("dark", "light"):
        page.emulate_media(color_scheme=scheme)
        for width in (360, 1280):
            page.set_viewport_size({"width": width, "height": 800})
            check_layout(page, f"{name}-{scheme}", **more)


@contextmanager
def started(*arguments):
    """A command that serves until Ctrl-C, and then ends with exit code 0."""
    command = [*COMMAND, *map(str, arguments)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
            process.send_signal(signal.SIGINT)
            assert process.wait(PATIENCE_S) == 0
        finally:
            process.kill()
