"""The README's picture: ours beside the peers, from the rows that are kept."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from contest import OURS, PEERS, PLAIN_2, middle
from rows import Row, Series, number

from p2pfleet.jobs.report.markup import svg_text

PANELS = {
    f"compute-bound unit, mid-job, speed to that of {PLAIN_2}": (
        "Compute-bound units", f"speed, {PLAIN_2} = 1", middle(OURS),
    ),
    f"data-heavy unit, whole job, speed to that of {PLAIN_2}": (
        "Data-heavy units", f"speed, {PLAIN_2} = 1", OURS,
    ),
    "tiny unit, certified a second": ("Tiny units", "units a second", OURS),
}  # fmt: skip
"""By row: a title, the unit, and which figure of ours the row's own is."""
NAMES = (middle(OURS), OURS, *PEERS)
LEFT, PANEL, BAR, TOP, STEP = 130, 250, 185, 58, 26
CAPTION = (
    "Every unit on two workers; only ours are signed, sandboxed and certified. "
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
    title, unit, own = PANELS[row.what]
    bars = [each for each in (Series(own, row.rounds), *row.peers) if each.name in NAMES]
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
