"""Escape untrusted text for HTML and SVG, and format numbers and times."""

from datetime import UTC, datetime
from html import escape
from typing import Final

YEAR_9999_MS: Final = 253_370_764_800_000


def shown(text: str) -> str:
    """``text`` escaped for an element or a quoted attribute, and nothing invisible left in it that
    could turn or hide what follows."""
    visible = (char if char.isprintable() else f"\\x{ord(char):02x}" for char in text)
    return escape("".join(visible))


def svg_text(
    x: float, y: float, text: str, anchor: str = "", colour: str = "", size: int = 0,
    bold: bool = False,
) -> str:  # fmt: skip
    """Return an SVG ``<text>`` element, with ``text`` escaped."""
    styles = {"text-anchor": anchor, "fill": colour, "font-size": size}
    styles["font-weight"] = "bold" if bold else ""
    given = "".join(f' {name}="{value}"' for name, value in styles.items() if value)
    return f'<text x="{x:.1f}" y="{y:.1f}"{given}>{shown(text)}</text>'


def moment(utc_ms: int) -> str:
    """A time as people write it, UTC."""
    if not 0 <= utc_ms < YEAR_9999_MS:
        return f"{utc_ms} ms after 1970"  # a clock that its owner made up
    return f"{datetime.fromtimestamp(utc_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"


def span(seconds: float) -> str:
    """A time span, with as much of it as matters."""
    if seconds < 1:
        return f"{max(0, round(seconds * 1000))} ms"
    if seconds < 60:
        return f"{seconds:.3g} s"
    whole = round(seconds)
    for size, name, smaller, other in (
        (60, "min", 1, "s"), (3600, "h", 60, "min"), (86400, "d", 3600, "h"),
    ):  # fmt: skip
        if whole < size * (60 if size < 3600 else 24) or size == 86400:
            rest = whole % size // smaller
            return f"{whole // size} {name}" + (f" {rest} {other}" if rest else "")
    raise AssertionError


def size(octets: int) -> str:
    """An amount of data: ``812 bytes``, ``3.4 MiB``."""
    for unit, scale in (("GiB", 2**30), ("MiB", 2**20), ("KiB", 2**10)):
        if octets >= scale:
            return f"{octets / scale:.3g} {unit}"
    return f"{octets} bytes"
