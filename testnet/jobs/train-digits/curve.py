"""Plot the loss of each round as an SVG."""

from __future__ import annotations

from collections.abc import Sequence
from xml.sax.saxutils import escape

WIDE, HIGH = 760, 380
LEFT, RIGHT, TOP, BOTTOM = 56, 24, 70, 44
INK, SOFT, FAINT, LINE = "#222222", "#5A6068", "#D8DCE0", "#0072B2"
TICKS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1000)


def curve(losses: Sequence[float], title: str, subtitle: str) -> str:
    """The SVG document: rounds to the right, the loss upwards from 0."""
    highest = max(losses) * 1.05
    last = max(2, len(losses))

    def x(number: float) -> float:
        return LEFT + (WIDE - LEFT - RIGHT) * (number - 1) / (last - 1)

    def y(loss: float) -> float:
        return HIGH - BOTTOM - (HIGH - BOTTOM - TOP) * loss / highest

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDE}" height="{HIGH}" '
        f'viewBox="0 0 {WIDE} {HIGH}" role="img" font-size="13" fill="{INK}" '
        "font-family=\"'DejaVu Sans', Verdana, Helvetica, Arial, sans-serif\">",
        f"<title>{escape(title)}</title>",
        f'<rect width="{WIDE}" height="{HIGH}" fill="#FFFFFF"/>',
        _text(LEFT, 28, title, more='font-size="17" font-weight="bold"'),
        _text(LEFT, 48, subtitle, more=f'fill="{SOFT}"'),
    ]
    for tick in _ticks(highest):
        parts.append(
            f'<path d="M{LEFT} {y(tick):.1f}H{WIDE - RIGHT}" stroke="{FAINT}" fill="none"/>'
        )
        parts.append(_text(LEFT - 8, y(tick) + 4, f"{tick:g}", more='text-anchor="end"'))
    step = next((tick for tick in TICKS if last / tick <= 8), last)
    for number in sorted({1, *range(step, last + 1, step)}):
        parts.append(_text(x(number), HIGH - BOTTOM + 20, f"{number}", more='text-anchor="middle"'))
    parts.append(_text(LEFT - 8, TOP - 4, "loss", more=f'text-anchor="end" fill="{SOFT}"'))
    parts.append(_text(WIDE - RIGHT, HIGH - 6, "round", more=f'text-anchor="end" fill="{SOFT}"'))
    way = "L".join(f"{x(number):.1f} {y(loss):.1f}" for number, loss in enumerate(losses, 1))
    parts.append(f'<path d="M{way}" stroke="{LINE}" stroke-width="2.5" fill="none"/>')
    return "\n".join([*parts, "</svg>", ""])


def _ticks(highest: float) -> list[float]:
    """From 0, in round steps, six at most."""
    step = 1e-6
    for factor in (2, 2.5, 2) * 20:
        if highest / step < 6:
            break
        step *= factor
    return [step * number for number in range(int(highest / step) + 1)]


def _text(x: float, y: float, text: str, more: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" {more}>{escape(text)}</text>'
