"""Compare a candidate's outputs with this node's own (``protocol/comparison.md``).

This module measures the differences and ``core/rules/comparison.py`` judges them. Tolerance is
relative to the candidate, so all endorsers use the same reference; the comparison is not symmetric.
"""

import math
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.comparison import OutputTolerance, Tolerance
from p2pfleet.core.model.job import Exact
from p2pfleet.core.rules.comparison import (
    DEFAULTS,
    FLOATS,
    TIE_MARGIN,
    TIE_MARGINS,
    TIED_CHOICES,
    Allowance,
    allowance,
    within,
)
from p2pfleet.core.wire.batches import decode_batch
from p2pfleet.core.wire.tensors import Tensor, decode_bundle

NEAR: Final = 100
"""Up to this multiple of the tolerance, a difference may be due to the processor, not a lie."""

NEAR_MOST: Final = Allowance(10**10, 2 * 10**8)
"""The cap on *near*: 1e-2 absolute, and a fifth of the largest element."""

QUANTISED_ERROR: Final = 0.6
"""Relative L2 error up to which a quantised model's output is near. All zeros have an error of 1.

The largest difference is no use here: single elements of honest results differ by over half of the
largest one. ``protocol/comparison.md`` has the measurements."""

QUANTISED_SHARE: Final = 0.25
"""Share of a quantised model's integer or boolean output that may differ, rounded up."""

TIED_ITEMS: Final = 3
"""So many items of any batch may have a near tie."""

VERDICTS: Final = ("same", "near", "incomplete", "different")

_CHUNK: Final = 2**16
"""Elements compared per step, which bounds temporary arrays to a few hundred kilobytes each."""

Array = np.ndarray[Any, Any]


class Sameness(NamedTuple):
    """Whether two results are the same answer; ``reason`` says why not, else it is empty."""

    same: bool
    reason: str = ""

    def __bool__(self) -> bool:
        return self.same


class Distance(NamedTuple):
    """The distance of an output from a reference, over the elements that are finite in both.

    ``diff`` is the largest difference, rounded to the nearest double (infinite on overflow).
    ``ref`` is the largest magnitude in the reference. Both are 0 if no element is finite.
    """

    diff: float
    ref: float


SAME: Final = Sameness(True)


def same_answer(candidate: bytes, own: bytes, comparison: Exact | Tolerance) -> Sameness:
    """Compare the untrusted bundle ``candidate`` with ``own``, which this node computed.

    A malformed bundle is not the same, and raises nothing. Needs about one extra copy of both
    bundles in memory.
    """
    if isinstance(comparison, Exact):
        return SAME if candidate == own else Sameness(False, "the bytes differ")
    return _within_tolerance(candidate, own, comparison, 1)


def verdict(
    candidate: bytes, own: bytes, comparison: Exact | Tolerance, *, quantised: bool = False
) -> str:
    """Judge the bundle ``candidate`` against ``own``: *same*, *near* or *different*.

    *near* means within :data:`NEAR` times the job's tolerance, or times the default tolerance if
    that is larger or the job is exact, and never beyond :data:`NEAR_MOST`. Integers, booleans, the
    positions of NaNs and infinities, names and shapes must still be equal. For a ``quantised``
    model, an output is also near within :data:`QUANTISED_ERROR` or :data:`QUANTISED_SHARE`. So
    is a row from a near tie on. A malformed bundle is different, and raises nothing.
    """
    if same_answer(candidate, own, comparison):
        return "same"
    tolerance = _for_rounding(comparison)
    return "near" if _within_tolerance(candidate, own, tolerance, NEAR, quantised) else "different"


def _for_rounding(comparison: Exact | Tolerance) -> Tolerance:
    """Return the part of a job's tolerance that allows for rounding, which *near* multiplies.

    In generation, the relative tolerance of the probabilities is for skipped spellings instead.
    """
    if isinstance(comparison, Exact):
        return Tolerance()
    if [one.name for one in comparison.outputs] != ["probabilities", "sketch"]:
        return comparison
    probabilities, sketch = comparison.outputs
    return Tolerance((msgspec.structs.replace(probabilities, relative=0), sketch))


def same_but_for_ties(candidate: bytes, own: bytes, comparison: Exact | Tolerance) -> bool:
    """Whether two bundles are the same, up to the near ties that their model reports."""
    found = verdict(candidate, own, comparison)
    if found != "near" or isinstance(comparison, Exact):
        return found == "same"
    theirs, ours = (decode_bundle(one, len(one)) for one in (candidate, own))
    pairs = zip(_without_ties(theirs, ours), ours, strict=True)
    return not any(_difference(one, two, comparison, 1) for one, two in pairs)


def batch_verdict(
    candidate: bytes, own: bytes, comparison: Exact | Tolerance, *, quantised: bool = False
) -> str:
    """Return the worst :func:`verdict` on the items of two batch outputs, each judged alone.

    Any two failures are the same. An item that failed in only one of them is *incomplete*.
    """
    try:
        ours = decode_batch(own)
        theirs = decode_batch(candidate, len(ours))
    except Malformed:
        return "different"
    found = "same"
    for one, two in zip(theirs, ours, strict=True):
        if isinstance(one, str) or isinstance(two, str):
            found = found if type(one) is type(two) else worst(found, "incomplete")
        elif one != two:
            found = worst(found, verdict(one, two, comparison, quantised=quantised))
        if found == "different":
            break
    return found


def tie_may_explain(
    candidate: bytes, own: bytes, comparison: Exact | Tolerance, *, batched: bool, ranks: bool
) -> bool:
    """Whether near ties can explain a *different* output on another processor.

    A tie changes a few labels. In a model that ``ranks`` values it can change a whole item, but
    not most items of a batch. A model that reports its ties has no others.
    """
    tolerance = _for_rounding(comparison)
    try:
        ours = decode_batch(own) if batched else [own]
        theirs = decode_batch(candidate, len(ours)) if batched else [candidate]
        pairs = [
            (decode_bundle(one, len(one)), decode_bundle(two, len(two)))
            for one, two in zip(theirs, ours, strict=True)
            if isinstance(one, bytes) and isinstance(two, bytes)
            if verdict(one, two, comparison) == "different"
        ]
    except Malformed:
        return False
    if len(pairs) > max(TIED_ITEMS, len(ours) // 2):
        return False
    return all(_may_be_tied(one, two, tolerance, ranks) for one, two in pairs)


def _may_be_tied(
    theirs: Sequence[Tensor], ours: Sequence[Tensor], tolerance: Tolerance, ranks: bool
) -> bool:
    if len(theirs) != len(ours) or any(one.name == TIE_MARGINS for one in ours):
        return False
    return ranks or all(
        not _difference(one, two, tolerance, NEAR)
        or (two.dtype not in FLOATS and _quantised_near(one, two))
        for one, two in zip(theirs, ours, strict=True)
    )


def worst(*verdicts: str) -> str:
    """Return the verdict that is furthest from *same*."""
    return max(verdicts, key=VERDICTS.index)


def _within_tolerance(
    candidate: bytes, own: bytes, tolerance: Tolerance, times: int, quantised: bool = False
) -> Sameness:
    """Whether the bundles lie within ``times`` the tolerance."""
    try:
        theirs = decode_bundle(candidate, len(candidate))
    except Malformed as error:
        return Sameness(False, f"the candidate is not a canonical bundle: {error}")
    try:
        ours = decode_bundle(own, len(own))
    except Malformed as error:
        return Sameness(False, f"this node's own result is not a canonical bundle: {error}")
    if len(theirs) != len(ours):
        return Sameness(False, f"it has {len(theirs)} outputs instead of {len(ours)}")
    for one, two in zip(_without_ties(theirs, ours) if times > 1 else theirs, ours, strict=True):
        reason = _difference(one, two, tolerance, times)
        if reason and not (quantised and _quantised_near(one, two)):
            return Sameness(False, f"output {two.name!r}: {reason}")
    return SAME


def _without_ties(theirs: Sequence[Tensor], ours: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return ``theirs``, with our values in each row from where a near tie went the other way."""
    forms = [[(one.name, one.dtype, one.shape) for one in side] for side in (theirs, ours)]
    shapes = {name: shape for name, _, shape in forms[1]}
    shape = shapes.get(TIED_CHOICES, ())
    if (
        forms[0] != forms[1]
        or len(shape) != 2
        or not all(shape)
        or shapes.get(TIE_MARGINS) != shape
    ):
        return theirs
    their, our = (
        {one.name: flat(one).reshape(shape[0], -1) for one in side if one.shape[:1] == shape[:1]}
        for side in (theirs, ours)
    )
    differs = their[TIED_CHOICES] != our[TIED_CHOICES]
    first = np.arange(shape[0]), differs.argmax(axis=1)
    margin = np.maximum(their[TIE_MARGINS][first], our[TIE_MARGINS][first])
    tied = (differs[first] & (margin <= TIE_MARGIN))[:, None]
    after = tied & np.logical_or.accumulate(differs, axis=1)
    data = {
        name: np.where(after if name in (TIED_CHOICES, TIE_MARGINS) else tied, own, their[name])
        for name, own in our.items()
    }
    return [
        msgspec.structs.replace(one, data=data[one.name].tobytes()) if one.name in data else one
        for one in theirs
    ]


def distance(reference: Tensor, other: Tensor) -> Distance | None:
    """Measure how far ``other`` is from ``reference``; ``None`` if NaNs or infinities differ.

    Both must have the same floating dtype and shape. A NaN matches any NaN at its position, and an
    infinity matches one of the same sign.
    """
    assert (reference.dtype, reference.shape) == (other.dtype, other.shape)
    assert reference.dtype in FLOATS
    one, two = flat(reference), flat(other)
    largest = Distance(0.0, 0.0)
    for start in range(0, one.size, _CHUNK):
        # float64 holds any difference of two single or half precision values.
        a = one[start : start + _CHUNK].astype(np.float64)
        b = two[start : start + _CHUNK].astype(np.float64)
        finite = np.isfinite(a)
        if not finite.all():
            if not np.array_equal(a[~finite], b[~finite], equal_nan=True):
                return None
            a, b = a[finite], b[finite]
        if not np.isfinite(b).all():
            return None
        if a.size:
            ref = max(largest.ref, float(np.max(np.abs(a))))
            with np.errstate(over="ignore"):
                np.subtract(a, b, out=a)
            largest = Distance(max(largest.diff, float(np.max(np.abs(a)))), ref)
    return largest


def suggested(own: bytes) -> Tolerance:
    """Choose a job's tolerance from ``own``, one output that the publisher computed at submit.

    The defaults apply, except that a float64 output with only single-precision values gets the
    float32 tolerance: such a model differs between CPUs as single precision does. Whole numbers
    alone are no evidence of that. Volunteers must not call this, since a result must not choose the
    rule that judges it.

    Raises:
        Malformed: ``own`` is not a bundle.
    """
    single = DEFAULTS["float32"]
    names = [
        tensor.name
        for tensor in decode_bundle(own, len(own))
        if tensor.dtype == "float64" and _is_single(flat(tensor))
    ]
    return Tolerance(tuple(OutputTolerance(name, *single) for name in sorted(names)))


def _is_single(values: Array) -> bool:
    fractions = False
    for start in range(0, values.size, _CHUNK):
        chunk = values[start : start + _CHUNK]
        chunk = chunk[np.isfinite(chunk)]
        with np.errstate(over="ignore"):
            if not np.array_equal(chunk.astype(np.float32), chunk):
                return False
        fractions = fractions or bool(np.any(chunk != np.trunc(chunk)))
    return fractions


def flat(tensor: Tensor) -> Array:
    """Return a one-dimensional view of ``tensor`` in C order.

    The shape is dropped because even that of an empty tensor can be too large for NumPy.
    """
    return np.frombuffer(tensor.data, np.dtype(tensor.dtype).newbyteorder("<"))


def changed(one: Tensor, two: Tensor) -> int:
    """Count the elements that differ between two tensors of the same dtype and shape."""
    a, b = flat(one), flat(two)
    return sum(
        int(np.count_nonzero(a[start : start + _CHUNK] != b[start : start + _CHUNK]))
        for start in range(0, a.size, _CHUNK)
    )


def _quantised_near(theirs: Tensor, ours: Tensor) -> bool:
    """Whether another numeric class may have computed ``theirs`` from a quantised model."""
    if (theirs.name, theirs.dtype, theirs.shape) != (ours.name, ours.dtype, ours.shape):
        return False
    if ours.dtype in FLOATS:
        found = distance(ours, theirs)
        if found is None or not math.isfinite(found.diff):
            return False
        return _within_l2(theirs, ours, scale=max(found))
    values = flat(ours)
    if changed(theirs, ours) <= math.ceil(QUANTISED_SHARE * values.size):
        return True
    # Bytes may be quantised values, most of which move by a few steps. Their mean stands in for
    # the zero point, which would otherwise make any constant answer near.
    return ours.dtype in ("int8", "uint8") and _within_l2(theirs, ours, zero=float(values.mean()))


def _within_l2(theirs: Tensor, ours: Tensor, *, scale: float = 1.0, zero: float = 0.0) -> bool:
    """Whether ``|theirs - ours| <= QUANTISED_ERROR * |ours - zero|``, over the finite elements.

    Dividing by ``scale`` keeps the squares from overflowing.
    """
    one, two = flat(theirs), flat(ours)
    error = size = 0.0
    for start in range(0, two.size, _CHUNK):
        a, b = one[start : start + _CHUNK], two[start : start + _CHUNK]
        finite = np.isfinite(b)
        a, b = (each[finite].astype(np.float64) / scale for each in (a, b))
        error += float(np.square(a - b).sum())
        size += float(np.square(b - zero).sum())
    return error <= QUANTISED_ERROR**2 * size


def _difference(theirs: Tensor, ours: Tensor, tolerance: Tolerance, times: int) -> str:
    """Say how the candidate's tensor ``theirs`` differs; empty if it is the same answer."""
    if theirs.name != ours.name:
        return f"the candidate has {theirs.name!r} in its place"
    if theirs.dtype != ours.dtype:
        return f"it is {theirs.dtype} instead of {ours.dtype}"
    if theirs.shape != ours.shape:
        return f"its shape is {list(theirs.shape)} instead of {list(ours.shape)}"
    if theirs.data == ours.data:
        return ""
    rule = allowance(tolerance, ours.name, ours.dtype)
    if rule is None:
        return f"{changed(theirs, ours)} elements differ, and {ours.dtype} has to be equal"
    found = distance(theirs, ours)
    if found is None:
        return "NaNs or infinities are at different positions"
    if times > 1:  # a strict job does not make processors agree more closely
        least = DEFAULTS[ours.dtype]
        rule = Allowance(
            min(NEAR_MOST.absolute, times * max(rule.absolute, least.absolute)),
            min(NEAR_MOST.relative, times * max(rule.relative, least.relative)),
        )
    if within(found.diff, found.ref, rule):
        return ""
    return f"it differs by {found.diff:.3g} where the largest element is {found.ref:.3g}"
