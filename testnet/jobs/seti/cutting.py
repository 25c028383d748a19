"""Split an observation into work units, and map their hits back to its channels.

A unit is a slice of the band with a margin on each side: the maximum drift plus the distance within
which a stronger hit suppresses a weaker one. A hit belongs to the unit in whose core it starts.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray
from observation import ROWS, USAGE, Observation, Power

from p2pfleet import P2pfleetError

BLOCKS = 25
"""Number of 15-channel blocks of drift that the model tries in each direction."""
REACH = BLOCKS * (ROWS - 1)
"""The largest drift that is searched for, in channels over the whole observation: 3.83 Hz/s for
channels of 2.79 Hz and 16 spectra of 18.25 s."""
APART = 784
"""Of hits that start closer than this many channels, only the strongest is kept. turbo_seti uses
twice the number of drift steps up to its limit, which is this for 4 Hz/s."""
MARGIN = REACH + APART
UNIT_CHANNELS = 32_768


@dataclass(frozen=True)
class Noise:
    """Median and deviation of the channels' sums over all spectra."""

    median: np.float32
    deviation: np.float32


@dataclass(frozen=True)
class Unit:
    """The model's inputs. Their channel 0 is channel ``first`` of the observation (may be < 0)."""

    first: int
    arrays: dict[str, NDArray[Any]]


@dataclass(frozen=True, order=True)
class Hit:
    """A signal that begins in ``channel`` and is ``drift`` channels further on in the end."""

    channel: int
    drift: int
    snr: float


def noise_of(power: Power) -> Noise:
    """Median, and standard deviation without the lowest and highest twentieth.

    So ``turbo_seti`` defines them (``comp_stats``), and with them the signal-to-noise ratio: (sum
    along the line - median) / deviation.
    """
    sums = power.sum(axis=0)
    low, median, high = np.percentile(sums, [5, 50, 95])
    deviation = np.float32(sums[(sums >= low) & (sums <= high)].std())
    if not deviation > 0:
        raise P2pfleetError(
            "The observation has no noise, so a signal-to-noise ratio cannot be computed.",
            "Check the file: data from a working receiver always has noise.",
        )
    return Noise(np.float32(median), deviation)


def cut(
    observation: Observation, snr: float, unit_channels: int = UNIT_CHANNELS, coarse: int = 1
) -> Iterator[Unit]:
    """The units of an observation, for hits above ``snr``.

    ``coarse``: how many coarse channels of the receiver are in the file. Each has its own noise,
    and a spike in its middle, which is not a signal and is taken out. Nothing is found across their
    borders.
    """
    width, rest = divmod(observation.power.shape[1], coarse)
    if rest or width < 2:
        raise P2pfleetError(
            f"{observation.power.shape[1]} channels do not divide into {coarse} equal parts.",
            "Set --coarse-channels to the number of coarse channels in the file.",
            USAGE,
        )
    for number in range(coarse):
        start = number * width
        band = observation.power[:, start : start + width].copy()
        noise = noise_of(band)
        middle = width // 2
        band[:, middle] = (band[:, middle - 1] + band[:, middle + 1]) / 2
        # Pad with the noise median, so that a line which leaves the band is not biased.
        ends = ((0, 0), (MARGIN, MARGIN))
        padded = np.pad(band, ends, constant_values=noise.median / ROWS)
        for first in range(0, width, unit_channels):
            end = min(first + unit_channels, width) + 2 * MARGIN
            yield Unit(
                start + first - MARGIN,
                {
                    "power": np.ascontiguousarray(padded[:, first:end]),
                    "median": np.array(noise.median),
                    "deviation": np.array(noise.deviation),
                    "threshold": np.array(snr, np.float32),
                },
            )


def hits_of(first: int, outputs: Mapping[str, NDArray[Any]]) -> list[Hit]:
    """Convert the outputs of the unit that starts at channel ``first`` to hits."""
    found = zip(outputs["channel"], outputs["drift"], outputs["snr"], strict=True)
    return [Hit(first + int(channel), int(drift), float(ratio)) for channel, drift, ratio in found]
