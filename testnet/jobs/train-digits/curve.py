"""Plot the loss of each round as an SVG."""

from __future__ import annotations

from collections.abc import Sequence

from svg import SOFT, document, text

WIDE, HIGH = 760, 380
LEFT, RIGHT, TOP, BOTTOM = 56, 24, 70, 44
FAINT, LINE = "#D8DCE0", "#0072B2"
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
        text(LEFT, 28, title, size=17, weight="bold"),
        text(LEFT, 48, subtitle, fill=SOFT),
    ]
    for tick in _ticks(highest):
        parts.append(
            f'<path d="M{LEFT} {y(tick):.1f}H{WIDE - RIGHT}" stroke="{FAINT}" fill="none"/>'
        )
        parts.append(text(LEFT - 8, y(tick) + 4, f"{tick:g}", anchor="end"))
    step = next((tick for tick in TICKS if last / tick <= 8), last)
    for number in sorted({1, *range(step, last + 1, step)}):
        parts.append(text(x(number), HIGH - BOTTOM + 20, f"{number}", anchor="middle"))
    parts.append(text(LEFT - 8, TOP - 4, "loss", anchor="end", fill=SOFT))
    parts.append(text(WIDE - RIGHT, HIGH - 6, "round", anchor="end", fill=SOFT))
    way = "L".join(f"{x(number):.1f} {y(loss):.1f}" for number, loss in enumerate(losses, 1))
    parts.append(f'<path d="M{way}" stroke="{LINE}" stroke-width="2.5" fill="none"/>')
    return document(WIDE, HIGH, title, parts, size=13)


def _ticks(highest: float) -> list[float]:
    """From 0, in round steps, six at most."""
    step = 1e-6
    for factor in (2, 2.5, 2) * 20:
        if highest / step < 6:
            break
        step *= factor
    return [step * number for number in range(int(highest / step) + 1)]
