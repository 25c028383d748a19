"""Tolerances within which two floating-point outputs of a unit count as the same answer.

They are part of a job's manifest and are applied by ``core/rules/comparison.py``
(``protocol/comparison.md``). They are integers because the canonical encoding has no floats.
"""

from typing import Annotated

from msgspec import Meta

from p2pfleet.core.model.ids import check_ascending
from p2pfleet.core.model.packed import Packed

ABSOLUTE_UNIT = 10**12
"""``absolute`` is in units of 1e-12."""

RELATIVE_UNIT = 10**9
"""``relative`` is in units of 1e-9 of the reference's largest magnitude."""

MAX_ABSOLUTE = 10**9
"""1e-3. With more, zeros would pass for an output of probabilities or small scores."""

MAX_RELATIVE = 10**7
"""1e-2. With more, an answer computed in eight bits would pass."""

MAX_OUTPUTS = 64
"""The most outputs that have a tolerance of their own."""


class OutputTolerance(Packed, frozen=True):
    """The tolerance of one floating-point output, instead of the default. Zeros mean equality."""

    name: Annotated[str, Meta(min_length=1, max_length=256)]
    absolute: Annotated[int, Meta(ge=0, le=MAX_ABSOLUTE)]
    relative: Annotated[int, Meta(ge=0, le=MAX_RELATIVE)]


class Tolerance(Packed, frozen=True, tag="tolerance"):
    """Floating-point outputs are compared within a tolerance, all others exactly.

    ``outputs`` overrides the dtypes' defaults. Its names must strictly ascend, so that a rule has
    one encoding; a decoder reports the ValueError as malformed.
    """

    outputs: Annotated[tuple[OutputTolerance, ...], Meta(max_length=MAX_OUTPUTS)] = ()

    def __post_init__(self) -> None:
        check_ascending((each.name for each in self.outputs), "tolerances", by="name")
