"""A region's daily profile of cheap hours, sunshine and temperature, repeated all week."""

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfleet.sim.fleet.assumptions import Assumptions, Region
from p2pfleet.sim.fleet.cars import STEP_MINUTES, STEPS, Bits, Bytes


class Calendar(msgspec.Struct, frozen=True):
    """A region's day by step. ``sun`` is the clear-sky yield, 0 to 1; ``house_w`` is constant."""

    cheap: Bits
    sun: npt.NDArray[np.float64]
    outside_celsius: Bytes
    heat_celsius: Bytes
    house_w: float


def calendar(assumptions: Assumptions, region: Region) -> Calendar:
    """Build a region's day.

    Sunshine is a sine from 6:00 to 18:00, and heats a cabin outdoors in proportion. The air is
    coldest at 3:00 and warmest at 15:00.
    """
    hours = (np.arange(STEPS) + 0.5) / (60 // STEP_MINUTES)
    begins, ends = region.offpeak_from_h, region.offpeak_until_h
    hour = hours.astype(int)
    after, before = hour >= begins, hour < ends
    cheap = after & before if begins < ends else after | before
    sun = np.maximum(0.0, np.sin(np.pi * (hours - 6) / 12))
    swing = region.swing_celsius.value * np.cos(2 * np.pi * (hours - 15) / 24)
    return Calendar(
        cheap=cheap,
        sun=sun,
        outside_celsius=np.rint(region.mean_celsius.value + swing).astype(np.int8),
        heat_celsius=np.rint(assumptions.owners.cabin_heat_celsius.value * sun).astype(np.int8),
        house_w=region.household_kwh_a_year.value * 1000 / 8760,
    )
