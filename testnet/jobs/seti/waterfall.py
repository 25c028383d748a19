"""Draw the spectrogram around each hit, with its drift line marked, as one SVG."""

from __future__ import annotations

import base64
import struct
import zlib
from collections.abc import Sequence

import numpy as np
from cutting import Hit, Noise
from numpy.typing import NDArray
from observation import ROWS, Observation
from svg import SOFT, document, text

PANELS_MAX = 24
COLUMNS = 3
WIDE, HIGH = 330, 192
LEFT, TOP, GAP, HEAD = 44, 46, 34, 58
AROUND = 40
"""So many channels are shown beside the line at least."""
NARROWEST = 110
ASIDE = 14
"""How far the marks are from the line."""

MARK = "#D55E00"
DARK, MIDDLE, BRIGHT = (13, 27, 62), (64, 128, 176), (255, 250, 220)
FAINTEST, BRIGHTEST = -1.0, 7.0
"""What is dark and what is bright, in deviations of a single value from its mean."""


def waterfall(observation: Observation, noise: Noise, hits: Sequence[Hit], title: str) -> str:
    """The SVG document: a panel a hit, the strongest first, time downwards and frequency to the
    right. The marks beside a line are where the signal was found."""
    shown = sorted(hits, key=lambda hit: -hit.snr)[:PANELS_MAX]
    rows = -(-len(shown) // COLUMNS)
    columns = min(COLUMNS, max(len(shown), 2))
    width = columns * (LEFT + WIDE + GAP) + GAP
    height = HEAD + rows * (TOP + HIGH + GAP) + 12
    rest = len(hits) - len(shown)
    subtitle = f"{len(hits)} hits" + (f", the strongest {len(shown)} of them" if rest else "")
    parts = [
        text(GAP, 28, title, size=17, weight="bold"),
        text(GAP, 47, f"{subtitle}; each signal is between the dashed lines", fill=SOFT),
    ]
    for number, hit in enumerate(shown):
        row, column = divmod(number, COLUMNS)
        x = GAP + column * (LEFT + WIDE + GAP) + LEFT
        y = HEAD + row * (TOP + HIGH + GAP) + TOP
        parts += _panel(observation, noise, hit, x, y)
    return document(width, height, title, parts)


def _panel(observation: Observation, noise: Noise, hit: Hit, x: int, y: int) -> list[str]:
    channels = observation.power.shape[1]
    low, high = min(hit.channel, hit.channel + hit.drift), max(hit.channel, hit.channel + hit.drift)
    beside = max(AROUND, (high - low) // 4, (NARROWEST - (high - low)) // 2)
    first, end = low - beside, high + beside + 1
    flipped = observation.step_hz < 0

    def across(channel: float) -> float:
        """Where the middle of a channel lies from left to right."""
        share = (channel + 0.5 - first) / (end - first)
        return x + WIDE * (1 - share if flipped else share)

    mean = noise.median / ROWS
    values = np.full((ROWS, end - first), mean, np.float32)
    seen = slice(max(first, 0), min(end, channels))
    values[:, seen.start - first : seen.stop - first] = observation.power[:, seen]
    # The deviation of a sum is told without its tails, which takes a fifth off; a picture can bear
    # that.
    strength = (values - mean) / (noise.deviation / np.sqrt(ROWS))
    picture = _png(_enlarged(strength[:, ::-1] if flipped else strength))
    about = (
        f"{observation.mhz(hit.channel):.6f} MHz",
        f"{hit.drift * observation.drift_step_hz_s:+.3f} Hz/s, SNR {hit.snr:.1f}",
    )
    parts = [
        f'<image x="{x}" y="{y}" width="{WIDE}" height="{HIGH}" href="{picture}"/>',
        text(x, y - 22, about[0], weight="bold"),
        text(x, y - 7, about[1]),
    ]
    begin, finish = across(hit.channel), across(hit.channel + hit.drift)
    for side in (-ASIDE, ASIDE):
        parts.append(
            f'<path d="M{begin + side:.1f} {y} L{finish + side:.1f} {y + HIGH}" fill="none" '
            f'stroke="{MARK}" stroke-width="1.6" stroke-dasharray="7 5"/>'
        )
    for row in (0, ROWS):
        seconds = row * observation.row_s
        parts.append(text(x - 6, y + HIGH * row / ROWS + 4, f"{seconds:.0f} s", anchor="end"))
    for channel in (hit.channel, hit.channel + hit.drift):
        place = across(channel)
        hertz = (channel - hit.channel) * observation.step_hz
        if channel == hit.channel or abs(finish - begin) > 60:
            label = f"{hertz:+.0f} Hz" if hertz else "0 Hz"
            parts.append(text(place, y + HIGH + 15, label, anchor="middle", fill=SOFT))
    return parts


def _enlarged(strength: NDArray[np.float32]) -> NDArray[np.uint8]:
    """The panel's pixels, 0 to 255. Of several channels in one pixel the brightest is seen."""
    rows, channels = strength.shape
    scaled = np.clip((strength - FAINTEST) / (BRIGHTEST - FAINTEST), 0, 1) * 255
    edges = np.arange(WIDE) * channels // WIDE
    across = np.maximum.reduceat(scaled, edges, axis=1)
    return across[np.arange(HIGH) * rows // HIGH].astype(np.uint8)


def _png(pixels: NDArray[np.uint8]) -> str:
    """A picture in colours from dark to bright, as the address of an image that holds itself."""
    ramp = np.arange(256) / 255
    palette = np.stack(
        [np.interp(ramp, (0, 0.45, 1), ends) for ends in zip(DARK, MIDDLE, BRIGHT, strict=True)], 1
    )
    rows = np.pad(pixels, ((0, 0), (1, 0)))  # each row begins with its filter: none
    height, width = pixels.shape
    chunks = (
        (b"IHDR", struct.pack(">IIBBBBB", width, height, 8, 3, 0, 0, 0)),
        (b"PLTE", np.rint(palette).astype(np.uint8).tobytes()),
        (b"IDAT", zlib.compress(rows.tobytes(), 9)),
        (b"IEND", b""),
    )
    data = b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(body)) + kind + body + struct.pack(">I", zlib.crc32(kind + body))
        for kind, body in chunks
    )
    return "data:image/png;base64," + base64.b64encode(data).decode("ascii")
