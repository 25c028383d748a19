"""The report's inline SVG charts, coloured by its style sheet.

They are 480 units wide so that their text is readable on a phone.
"""

from collections.abc import Sequence
from typing import Final

from p2pfleet.evidence.report.markup import shown, span, svg_text

WIDTH: Final = 480
LEFT, RIGHT, TOP, BOTTOM = 52, 14, 30, 26
HEIGHT: Final = 210
ROW: Final = 24
LABEL: Final = 150
TICKS_MAX: Final = 5
STEPS_S: Final = (
    *(base * scale for scale in (0.001, 0.01, 0.1, 1) for base in (1, 2, 5)),
    *(10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200, 86_400),
)

Bar = tuple[str, int, str]
Point = tuple[int, int, int]
"""A time (milliseconds since the job was published), units certified and units over by then."""


def progress(points: Sequence[Point], end_ms: int, units: int) -> str:
    """How many of ``units`` were certified, and settled or failed, at each time up to
    ``end_ms``."""
    end_ms = max(1, end_ms, *(at for at, _, _ in points))
    lower, inner = HEIGHT - BOTTOM, WIDTH - LEFT - RIGHT

    def x(at_ms: float) -> float:
        return LEFT + inner * min(max(at_ms, 0), end_ms) / end_ms

    def y(number: float) -> float:
        return lower - (lower - TOP) * number / max(1, units)

    def steps(column: int) -> str:
        way, last = f"M{LEFT} {lower}", y(0)
        for point in points:
            at, height = x(point[0]), y(point[column])
            way += f"L{at:.1f} {last:.1f}L{at:.1f} {height:.1f}"
            last = height
        return f"{way}L{x(end_ms):.1f} {last:.1f}"

    parts = []
    for share in (0, 0.5, 1):
        number = units * share
        parts.append(f'<path class="grid" d="M{LEFT} {y(number):.1f}H{WIDTH - RIGHT}"/>')
        if number == int(number):
            parts.append(svg_text(LEFT - 6, y(number) + 4, f"{int(number):,}", "end"))
    step = next((one for one in STEPS_S if end_ms / 1000 / one <= TICKS_MAX), None)
    if step is None:
        days = end_ms / 86_400_000
        step = 86_400 * -(-days // TICKS_MAX)
    tick = 0
    while tick * step * 1000 <= end_ms:
        at = x(tick * step * 1000)
        parts.append(f'<path class="grid" d="M{at:.1f} {lower}v4"/>')
        anchor = "middle" if at < WIDTH - RIGHT - 20 else "end"
        parts.append(svg_text(at, lower + 18, span(tick * step) if tick else "0", anchor))
        tick += 1
    parts.append(f'<path class="over area" d="{steps(2)}V{lower}Z"/>')
    parts.append(f'<path class="over line" d="{steps(2)}"/>')
    parts.append(f'<path class="certified line" d="{steps(1)}"/>')
    parts.append(f'<path class="certified line" d="M{LEFT} 12h24"/>')
    parts.append(svg_text(LEFT + 30, 16, "certified"))
    parts.append(f'<path class="over line" d="M{LEFT + 110} 12h24"/>')
    parts.append(svg_text(LEFT + 140, 16, "settled or failed"))
    label = f"Units certified, and settled or failed, in the {span(end_ms / 1000)} of the job"
    return _svg(HEIGHT, label, parts)


def bars(rows: Sequence[Bar], label: str) -> str:
    """A bar for each (name, value, text behind it)."""
    most = max((value for _, value, _ in rows), default=0) or 1
    room = WIDTH - LABEL - 92
    parts = []
    for number, (name, value, text) in enumerate(rows):
        top = 4 + number * ROW
        width = max(1.5, room * value / most) if value else 0
        parts.append(svg_text(LABEL - 8, top + 13, name, "end"))
        parts.append(
            f'<rect class="over bar" x="{LABEL}" y="{top}" width="{width:.1f}" height="{ROW - 7}"/>'
        )
        parts.append(svg_text(LABEL + width + 6, top + 13, text))
    return _svg(len(rows) * ROW + 6, label, parts)


def _svg(height: int, label: str, parts: Sequence[str]) -> str:
    inside = "\n".join(parts)
    return (
        f'<svg viewBox="0 0 {WIDTH} {height}" role="img" aria-label="{shown(label)}">\n'
        f"{inside}\n</svg>"
    )
