"""Tolerance comparison of two outputs (``protocol/comparison.md``).

The test is ``max |candidate - own| <= absolute + relative * max |candidate|`` over the finite
elements of one output. It uses exact arithmetic, so all nodes and verifiers that measure the same
two maxima agree, on any CPU.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

from p2pfleet.core.model.comparison import ABSOLUTE_UNIT, RELATIVE_UNIT, Tolerance

FLOATS = ("float16", "float32", "float64")

TIED_CHOICES, TIE_MARGINS = "p2pfleet.choices", "p2pfleet.margins"
"""Outputs [rows, steps] by which a model reports its choices, and by how much each one won."""
TIE_MARGIN = 0.01
"""A choice that won by no more than this may go the other way on another processor."""


class Allowance(NamedTuple):
    """The tolerance of one output: ``absolute`` in units of 1e-12, ``relative`` of 1e-9."""

    absolute: int
    relative: int


DEFAULTS: dict[str, Allowance] = {
    # Far above the differences between CPU kernels (at most 2e-4 and 4e-5 of the largest element,
    # unless outputs are tiny), and far below those of eight-bit kernels or a truncated model.
    "float16": Allowance(0, 2_000_000),
    "float32": Allowance(10_000_000, 100_000),
    # Too tight for single precision (6e-8). A model that computes in single precision and returns
    # doubles needs an explicit tolerance.
    "float64": Allowance(1, 1),
}
"""The default tolerance per dtype. Other dtypes must be equal."""


def allowance(tolerance: Tolerance, name: str, dtype: str) -> Allowance | None:
    """Return an output's tolerance; ``None`` if it is not floating-point and must be equal."""
    if dtype not in FLOATS:
        return None
    for output in tolerance.outputs:
        if output.name == name:
            return Allowance(output.absolute, output.relative)
    return DEFAULTS[dtype]


def within(max_abs_diff: float, max_abs_ref: float, rule: Allowance) -> bool:
    """Whether the largest difference is within ``rule``, in exact rational arithmetic.

    A difference that is infinite (it can overflow) or NaN never is. ``max_abs_ref`` is taken over
    the finite elements, and is 0 if there are none.
    """
    assert max_abs_ref >= 0
    assert math.isfinite(max_abs_ref)
    if not math.isfinite(max_abs_diff):
        return False
    assert max_abs_diff >= 0
    diff, diff_under = max_abs_diff.as_integer_ratio()
    ref, ref_under = max_abs_ref.as_integer_ratio()
    # diff/diff_under <= absolute/A + relative/R * ref/ref_under, multiplied by all denominators.
    allowed = rule.absolute * RELATIVE_UNIT * ref_under + rule.relative * ABSOLUTE_UNIT * ref
    return diff * ABSOLUTE_UNIT * RELATIVE_UNIT * ref_under <= allowed * diff_under


def misplaced(tolerance: Tolerance, outputs: Mapping[str, str]) -> tuple[str, ...]:
    """Return the names in ``tolerance`` that are no floating-point output (name to dtype)."""
    return tuple(one.name for one in tolerance.outputs if outputs.get(one.name) not in FLOATS)
