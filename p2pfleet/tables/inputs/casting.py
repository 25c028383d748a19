"""Convert numbers to a model's type where the values fit.

Floats may be rounded, but must not overflow. Integers and booleans must keep their exact value.
"""

from typing import Any

import numpy as np
import numpy.typing as npt

Mask = npt.NDArray[np.bool_]


def cast(values: npt.NDArray[Any], dtype: str) -> tuple[npt.NDArray[Any], Mask]:
    """Return ``values`` as ``dtype``, and a mask of those that do not fit."""
    with np.errstate(all="ignore"):
        converted = values.astype(dtype, copy=False)
        if values.dtype.name == dtype or values.dtype.kind == "b":
            return converted, np.zeros(values.shape, np.bool_)
        if converted.dtype.kind == "f":
            return converted, np.isinf(converted) & np.isfinite(values)
        low, high = integer_range(dtype)
        if values.dtype.kind != "f":
            return converted, (values < low) | (values > high)
        # high + 1 is a power of two, so it is exact as a float; high may not be.
        wide = values.astype(np.float64)
        return converted, ~((wide >= low) & (wide < float(high + 1)) & (wide == np.floor(wide)))


def integer_range(dtype: str) -> tuple[int, int]:
    """Return the least and the greatest value of an integer or boolean type."""
    return (0, 1) if dtype == "bool" else (int(np.iinfo(dtype).min), int(np.iinfo(dtype).max))


def misfit(value: object, dtype: str) -> str:
    """Describe a value that ``dtype`` cannot hold."""
    if np.dtype(dtype).kind == "f":
        holds = f"numbers up to {float(np.finfo(dtype).max):.5g}"
    else:
        holds = "whole numbers from {} to {}".format(*integer_range(dtype))
    return f"{value} does not fit {dtype}, which holds {holds}"


def cast_note(name: str, given: str, dtype: str) -> str:
    """Return the note for a converted input."""
    return f"input {name!r} was converted from {given} to the model's {dtype}"


def ignore(_note: str) -> None:
    """Discard a note."""
