"""Draw a policy preview as SVG, with one panel per day in local time.

Blue marks computing and pale orange pauses. They differ in lightness and are safe for red-green
colour blindness (palette: M. Okabe and K. Ito, "Color Universal Design").
"""

import datetime
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from p2pfleet.energy.preview.replay import Point, Preview, Span
from p2pfleet.evidence.report.markup import shown, svg_text

WIDTH: Final = 1200
LEFT, RIGHT = 64, 64
INNER: Final = WIDTH - LEFT - RIGHT
HEAD, FOOT = 92, 30
BAND: Final = 30
TEXT: Final = 13
ROW: Final = 17
DAYS_MAX: Final = 31
OUTSIDE_MAX: Final = 24

COLOURS: Final = {"run": "#0072B2", "throttle": "#56B4E9", "pause": "#F7D9A4", "off": "url(#off)"}
CHARGE, PRICE, INK, FAINT = "#222222", "#C2410C", "#222222", "#C9CDD2"

WORDS: Final = {
    "finishing": "finishing", "settling": "settling", "stale": "no recent data",
    "unheard": "no data", "driving": "driving", "not_parked": "not parked",
    "asleep": "car asleep", "user_present": "car occupied",
    "updating": "update", "asked": "manual",
    "finished": "finished", "unplugged": "not plugged in", "on_battery": "on battery",
    "battery": "battery low", "range": "range low", "cabin_hot": "cabin hot",
    "battery_hot": "battery hot", "cpu_hot": "processor hot", "outside_cold": "cold outside",
    "daily_kwh": "daily kWh limit", "session_kwh": "session kWh limit", "daily_mb": "data limit",
    "metered_mb": "data limit", "price": "price too high", "carbon": "too much CO2",
    "solar": "too little sun", "window": "outside your hours", "user_active": "machine in use",
    "others_cpu": "other programs", "climate": "climate control", "sentry": "sentry",
    "program": "listed program",
    "wifi": "mobile network", "cpu_share": "CPU limit", "window_share": "CPU limit",
    "max_power": "power limit", "cabin_warm": "cabin warm", "battery_warm": "battery warm",
    "cpu_warm": "processor warm", "off": "not recorded",
}  # fmt: skip
"""A reason in a word or two."""


class _Day(NamedTuple):
    """A local day, and where its panel begins."""

    start_ms: int
    end_ms: int
    title: str
    hours: tuple[tuple[int, int], ...]
    """What a clock shows (0 to 23), and when (UTC)."""

    def x(self, utc_ms: int) -> float:
        """Where a time lies from left to right."""
        within = min(max(utc_ms, self.start_ms), self.end_ms) - self.start_ms
        return LEFT + INNER * within / (self.end_ms - self.start_ms)


def picture(found: Preview, summary: str, currency: str = "") -> str:
    """The SVG document; ``summary`` is a line below its title."""
    days = list(itertools.islice(_days(found.spans), DAYS_MAX))
    graph, rows_max = (190, 6) if len(days) == 1 else (90, 2)
    prices = [point.value for point in found.price if point.value is not None]
    top = _round_up(max(prices, default=0.0))
    parts: list[str] = []
    y = HEAD
    for day in days:
        panel, y = _panel(day, found, y, graph, rows_max, top if prices else None)
        parts += panel
    price = f"price of a kWh{f' ({currency})' if currency else ''}" if prices else ""
    height = y + FOOT
    zone = datetime.datetime.now().astimezone().tzname()
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" '
            f'viewBox="0 0 {WIDTH} {height}" role="img" font-size="{TEXT}" fill="{INK}" '
            "font-family=\"'DejaVu Sans', Verdana, Helvetica, Arial, sans-serif\">",
            "<title>When this machine would have computed</title>",
            f"<desc>{shown(summary)}</desc>",
            '<defs><pattern id="off" width="7" height="7" patternUnits="userSpaceOnUse" '
            f'patternTransform="rotate(45)"><path d="M0 0V7" stroke="{FAINT}" stroke-width="3"/>'
            "</pattern></defs>",
            f'<rect width="{WIDTH}" height="{height}" fill="#FFFFFF"/>',
            svg_text(LEFT, 28, "When this machine would have computed", size=19, bold=True),
            svg_text(LEFT, 50, summary),
            *_legend(found, price),
            *parts,
            svg_text(LEFT, height - 10, f"local time ({zone})", colour="#5A6068"),
            "</svg>",
            "",
        ]
    )


def _days(spans: Sequence[Span]) -> Iterator[_Day]:
    first, last = _local(spans[0].start_ms).date(), _local(spans[-1].end_ms - 1).date()
    date = first
    while date <= last:
        begins = [
            round(datetime.datetime.combine(date, datetime.time(hour)).timestamp() * 1000)
            for hour in range(24)
        ]
        tomorrow = datetime.datetime.combine(date + datetime.timedelta(1), datetime.time())
        hours = tuple(enumerate(begins))
        end_ms = round(tomorrow.timestamp() * 1000)
        yield _Day(begins[0], end_ms, f"{date:%A}, {date.day} {date:%B %Y}", hours)
        date += datetime.timedelta(1)


def _local(utc_ms: int) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(utc_ms / 1000, datetime.UTC).astimezone()


# ---- one day -------------------------------------------------------------------------------------


def _panel(
    day: _Day, found: Preview, y: int, graph: int, rows_max: int, top: float | None
) -> tuple[list[str], int]:
    """The day's panel below ``y``, and where it ends. ``top`` is the price at the upper edge."""
    upper, lower = y + 26, y + 26 + graph
    band = lower + 26
    parts = [svg_text(LEFT, y + 14, day.title, bold=True)]
    for share in (0, 50, 100):
        line = lower - graph * share / 100
        parts.append(_path([(LEFT, line), (LEFT + INNER, line)], FAINT, 1))
        parts.append(svg_text(LEFT - 8, line + 4, f"{share} %", anchor="end"))
        if top is not None:
            price = f"{top * share / 100:.2f}"
            parts.append(svg_text(LEFT + INNER + 8, line + 4, price, colour=PRICE))
    for hour, utc_ms in day.hours:
        if hour % 3 == 0:
            parts.append(_path([(day.x(utc_ms), upper), (day.x(utc_ms), lower + 5)], FAINT, 1))
            parts.append(svg_text(day.x(utc_ms), lower + 18, f"{hour:02}:00", anchor="middle"))
    parts.append(svg_text(LEFT + INNER, lower + 18, "24:00", anchor="middle"))
    charge = _steps(day, found.charge, lambda value: lower - graph * min(100, value) / 100)
    parts += [_path(line, CHARGE, 2.4) for line in charge]
    if top is not None:
        costs = _steps(day, found.price, lambda value: lower - graph * max(0.0, value) / top)
        parts += [_path(line, PRICE, 2, "7 4") for line in costs]
    spans = [each for each in found.spans if each.end_ms > day.start_ms]
    spans = [each for each in spans if each.start_ms < day.end_ms]
    parts += [_block(day, span, band) for span in spans]
    labels, rows = _labels(day, spans, band, rows_max)
    return parts + labels, band + BAND + rows * ROW + 26


def _steps(
    day: _Day, points: Sequence[Point], height: Callable[[float], float]
) -> list[list[tuple[float, float]]]:
    """What is known of a value on that day, as lines that go on until it changes."""
    lines: list[list[tuple[float, float]]] = [[]]
    for point, after in itertools.pairwise([*points, Point(day.end_ms, None)]):
        if after.utc_ms <= day.start_ms or point.utc_ms >= day.end_ms or point.value is None:
            lines.append([])
        else:
            y = height(point.value)
            lines[-1] += [(day.x(point.utc_ms), y), (day.x(after.utc_ms), y)]
    return [line for line in lines if line]


def _block(day: _Day, span: Span, band: int) -> str:
    x, end = day.x(span.start_ms), day.x(span.end_ms)
    fill = COLOURS[span.action]
    times = f"{_local(span.start_ms):%H:%M} to {_local(span.end_ms):%H:%M}"
    return (
        f'<rect x="{x:.1f}" y="{band}" width="{max(end - x, 0.8):.1f}" height="{BAND}" '
        f'fill="{fill}" stroke="#FFFFFF" stroke-width="0.6">'
        f"<title>{shown(f'{times}: {span.sentence}')}</title></rect>"
    )


class _Label(NamedTuple):
    """A text from ``left`` to ``right`` in a row below the band, and where its line comes down."""

    x: float
    left: float
    right: float
    row: int
    word: str

    def hinders(self, other: _Label) -> bool:
        """Whether they overlap, or the line of one strikes the other through."""
        if self.row == other.row:
            return self.left < other.right + 8 and other.left < self.right + 8
        upper, lower = (self, other) if self.row < other.row else (other, self)
        return upper.left - 2 < lower.x < upper.right


def _labels(day: _Day, spans: Sequence[Span], band: int, rows_max: int) -> tuple[list[str], int]:
    """Why each block is as it is: in it where there is room, else below it. Where there is no place
    for all, the shortest go without."""
    parts: list[str] = []
    outside: list[tuple[float, float, str]] = []
    for code, group in itertools.groupby(spans, lambda span: span.code):
        alike = list(group)
        if alike[0].action == "run":
            continue
        word = WORDS.get(code, code)
        x, end = day.x(alike[0].start_ms), day.x(alike[-1].end_ms)
        if _width(word) + 6 <= end - x:
            middle = (x + end) / 2
            parts.append(svg_text(middle, band + BAND / 2 + 5, word, anchor="middle"))
        else:
            outside.append((end - x, (x + end) / 2, word))
    placed: list[_Label] = []
    chosen: list[tuple[float, str]] = []
    for _, x, word in sorted(outside, reverse=True)[:OUTSIDE_MAX]:
        more = _placed([*chosen, (x, word)], rows_max)
        if more:
            chosen.append((x, word))
            placed = more
    for label in placed:
        base = band + BAND + (label.row + 1) * ROW
        parts.append(_path([(label.x, band + BAND), (label.x, base - 11)], "#8A9098", 1))
        parts.append(svg_text(label.left, base, label.word))
    return parts, max((label.row + 1 for label in placed), default=0)


def _placed(wanted: Sequence[tuple[float, str]], rows_max: int) -> list[_Label]:
    """A place for each word below its x, or none at all.

    Words begin at their line, and the last of them are placed first, so that no line has to cross a
    word; at the right edge it is the other way round.
    """
    placed: list[_Label] = []
    edge = WIDTH - 8
    flipped = sorted(one for one in wanted if one[0] - 4 + _width(one[1]) > edge)
    others = sorted((one for one in wanted if one not in flipped), reverse=True)
    for x, word in [*flipped, *others]:
        left = x + 4 - _width(word) if (x, word) in flipped else x - 4
        tries = (_Label(x, left, left + _width(word), row, word) for row in range(rows_max))
        label = next((one for one in tries if not any(map(one.hinders, placed))), None)
        if label is None:
            return []
        placed.append(label)
    return placed


# ---- what surrounds them -------------------------------------------------------------------------


def _legend(found: Preview, price: str) -> Iterator[str]:
    x, y = float(LEFT), 74
    actions = {span.action for span in found.spans}
    names = {
        "run": "computes", "throttle": "throttled",
        "pause": "pauses", "off": "not recorded",
    }  # fmt: skip
    for action, name in names.items():
        if action in actions:
            fill = COLOURS[action]
            yield f'<rect x="{x:.0f}" y="{y - 11}" width="22" height="13" fill="{fill}"/>'
            yield svg_text(x + 28, y, name)
            x += 28 + _width(name) + 22
    has_charge = any(each.value is not None for each in found.charge)
    lines = [("battery (%)", CHARGE, "")] if has_charge else []
    lines += [(price, PRICE, "7 4")] if price else []
    for name, colour, dashes in lines:
        yield _path([(x, y - 4), (x + 26, y - 4)], colour, 2.4, dashes)
        yield svg_text(x + 32, y, name)
        x += 32 + _width(name) + 22


def _width(text: str) -> float:
    """About how wide a text is."""
    return len(text) * TEXT * 0.55


def _round_up(value: float) -> float:
    """The next of 1, 2, 4, 5 x 10^n above a price."""
    steps = (0.05, 0.1, 0.2, 0.4, 0.5)
    scale = 1.0
    while value > steps[-1] * scale:
        scale *= 10
    return next(step * scale for step in steps if value <= step * scale)


def _path(
    points: Iterable[tuple[float, float]], colour: str, width: float, dashes: str = ""
) -> str:
    way = " L".join(f"{x:.1f} {y:.1f}" for x, y in points)
    dashed = f' stroke-dasharray="{dashes}"' if dashes else ""
    return f'<path d="M{way}" fill="none" stroke="{colour}" stroke-width="{width}"{dashed}/>'
