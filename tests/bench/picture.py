"""The picture of p2pfleet beside the other systems, from the rows that are kept."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from contest import OURS, PEERS
from parts import DATA_EFFICIENCY, MINILM_COST, TINY_RATE
from rows import Row, Series, number

from p2pfleet.evidence.report.markup import svg_text

PANELS = {
    TINY_RATE: ("Tiny items", "items a second; more is better"),
    MINILM_COST: ("MiniLM", "cost of a result; less is better"),
    DATA_EFFICIENCY: ("Data-heavy items", "CPU efficiency; more is better"),
}
"""By row: a title and the unit."""
NAMES = (OURS, *PEERS)
LEFT, PANEL, BAR, TOP, STEP = 90, 250, 185, 58, 26
CAPTION = (
    "Each item runs on two workers; only p2pfleet signs and sandboxes. "
    "Medians, and the range of the rounds."
)


def picture(rows: Sequence[Row]) -> str:
    """An SVG with a panel of bars for each kind of unit that was measured."""
    shown = [row for row in rows if row.what in PANELS and row.rounds]
    width, height = LEFT + PANEL * len(PANELS), TOP + STEP * len(NAMES) + 32
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" '
        'font-family="sans-serif" font-size="13" fill="#222">',
        f'<rect width="{width}" height="{height}" fill="white"/>',
        *(svg_text(12, TOP + STEP * line + 14, name) for line, name in enumerate(NAMES)),
        *(part for place, row in enumerate(shown) for part in _panel(row, LEFT + PANEL * place)),
        svg_text(12, height - 12, CAPTION, colour="#666"),
    ]
    return "\n".join([*parts, "</svg>\n"])


def _panel(row: Row, left: int) -> Iterator[str]:
    title, unit = PANELS[row.what]
    bars = [each for each in (Series(OURS, row.rounds), *row.peers) if each.name in NAMES]
    scale = BAR / max(max(each.rounds) for each in bars)
    yield svg_text(left, 24, title, bold=True)
    yield svg_text(left, 43, unit, colour="#666")
    for each in bars:
        top = TOP + STEP * NAMES.index(each.name)
        low, high = (left + round(scale * end(each.rounds)) for end in (min, max))
        fill, length = "#c3c8cf" if each.name in PEERS else "#4c9be8", round(scale * each.median)
        yield f'<rect x="{left}" y="{top}" width="{length}" height="18" fill="{fill}"/>'
        yield f'<path d="M{low} {top + 9}H{high}" stroke="#222"/>'
        yield svg_text(high + 6, top + 14, number(each.median))
