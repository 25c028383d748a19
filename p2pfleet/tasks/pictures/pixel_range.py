"""Reduce pictures of more than 8 bits to 8.

Cameras store 10, 12 or 14 bits in 16, and files rarely say so. One range for all pictures of a
type keeps their brightness comparable; scaling each by its own range would not.
"""

import math
from decimal import ROUND_CEILING, Context
from typing import Literal

import numpy as np

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.sources import BadItem

Range = tuple[float, float] | Literal["each"]
"""The values of black and white, or each picture's own extremes."""

_BITS = (8, 10, 12, 14, 16)


def parse_range(given: object) -> Range | None:
    """Read the option ``pixel_range``. Raises :class:`P2pfleetError`."""
    if given is None:
        return None
    if isinstance(given, str) and given == "each":
        return "each"
    try:
        low, high = map(float, given.split(":") if isinstance(given, str) else given)  # type: ignore[call-overload]
    except TypeError, ValueError:
        low = high = math.nan
    if not -1e30 < low < high - 1e-30 < 1e30:
        raise usage_error(
            f"{option('pixel_range')} cannot be {given!r:.80}.",
            f"Give the values of black and white, as in {option('pixel_range', '0:4095')} for 12 "
            f"bits, or {option('pixel_range', 'each')}.",
        )
    return low, high


def brightest(array: Array) -> float:
    """Return the highest value apart from alpha, or 0 if only a given range suits the picture."""
    colours = _colours(array)
    high = float(colours.max())
    return high if colours.min() >= 0 and math.isfinite(high) else 0


def usual_white(dtype: str, high: float) -> float:
    """Return the value that viewers show as white, for pixels of ``dtype`` up to ``high``."""
    if np.dtype(dtype).kind in "fb":
        return 1
    # Wider integers are what numpy and Pillow use for both 8-bit and 16-bit values.
    return 65535 if dtype == "uint16" or high > 255 else 255


def fitted_white(dtype: str, high: float) -> float:
    """Return white for pixels up to ``high``: for integers, the end of the bits that they use."""
    if np.dtype(dtype).kind in "fb":
        if not high or 1 / 4 < high <= 1:
            return 1
        return float(Context(prec=3, rounding=ROUND_CEILING).create_decimal(high))
    return next((2**bits - 1 for bits in _BITS if high < 2**bits), int(high))


def to_8_bits(array: Array, shown: Range | float) -> Array:
    """Scale ``array`` to uint8. A range clips; beyond a single number, white, it is a fault."""
    colours = _colours(array)
    if shown == "each":
        finite = colours[np.isfinite(colours)]
        low, high = (float(finite.min()), float(finite.max())) if finite.size else (0, 0)
    elif isinstance(shown, tuple):
        low, high = shown
    else:
        low, high = 0, shown
        if not 0 <= colours.min() <= colours.max() <= high:
            raise BadItem(
                f"the picture's {array.dtype.name} values run from {colours.min():g} to "
                f"{colours.max():g}; expected 0 to {high:g}. Give {option('pixel_range')}"
            )
    scaled = _scaled(colours, low, high)
    if colours is array:
        return scaled
    alpha = array[:, :, 3]
    opaque = 1 if array.dtype.kind == "f" else fitted_white(array.dtype.name, alpha.max())
    return np.dstack([scaled, _scaled(alpha, 0, opaque)])


def _colours(array: Array) -> Array:
    return array[:, :, :3] if array.shape[2:] == (4,) else array


def _scaled(array: Array, low: float, high: float) -> Array:
    with np.errstate(over="ignore", invalid="ignore"):
        values = array - np.float32(low)
        values *= np.float32(255 / (high - low) if high > low else 0)
    # Unlike clip, fmax makes NaN black.
    np.fmin(np.fmax(values, 0, out=values), 255, out=values)
    return np.asarray(np.rint(values, out=values), np.uint8)
