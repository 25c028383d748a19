"""Test a job's sensitivity to rounding by repeating one unit, also with a perturbed input.

Volunteers' CPUs round differently. If that changes the outputs much (an argmax between near-equal
scores, a chaotic simulation), no comparison rule helps, so the publisher is warned in advance.

Each element x of the largest floating-point input becomes ``x * (1 + 1e-6 * s)``, with a fixed
pseudo-random sign s. That is about eight float32 ulps, the rounding error of a few layers; float16
moves by one ulp. The step is relative so that zeros (padding, masks) stay zero, and the signs have
no pattern so that they do not cancel. With ``ref`` the finite elements of the first run:

    float32, float64    max |diff| <= 1e-5 + 1e-4 * max |ref|
    float16             max |diff| <= 2e-3 * max |ref|
    integers, booleans  equal

Shapes and the positions of NaNs and infinities must not change. The bound uses the largest element
because relative errors near zero are large on every machine. It allows 100 times the input step;
for a float16 input the relative bound therefore becomes ``100 * 2**-10 * max |ref|``.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Literal

import msgspec
import numpy as np
import trio

from p2pfleet.core.model.comparison import RELATIVE_UNIT
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.rules.comparison import DEFAULTS, FLOATS, Allowance, within
from p2pfleet.core.wire.tensors import Tensor, decode_bundle, encode_bundle
from p2pfleet.ports.sandbox import Execution, ExecutionFault, SandboxJob
from p2pfleet.runtime.executor.comparison import changed, distance

STEP = 1e-6
HALF_STEP = 2.0**-10
AMPLIFICATION = 100
LONG_UNIT_MS = 100_000
"""A unit that runs longer than this is not run again: somebody is waiting for an answer."""

Array = np.ndarray[Any, Any]
Verdict = Literal["steady", "ill-conditioned", "not deterministic", "too long", "untested"]


class OutputVerdict(msgspec.Struct, frozen=True):
    """How one output took it; ``detail`` is empty if it is steady, else says what moved."""

    name: str
    steady: bool
    detail: str


class Conditioning(msgspec.Struct, frozen=True):
    """What became of one unit when it was run again.

    ``sentence`` says what was found, for the person who publishes. ``shifted`` are the floating
    outputs that moved with the input, however little. ``warm_us`` is the CPU time of the second
    run. ``unsteady`` is the result for the perturbed input, if it moved too far.
    """

    verdict: Verdict
    sentence: str
    first: Execution
    shifted: tuple[str, ...] = ()
    warm_us: int | None = None
    unsteady: bytes = b""


async def examine(child: SandboxJob, inputs: bytes) -> Conditioning:
    """Run one unit three times in ``child``, the last time with an input moved a little.

    ``child`` has its model loaded, and may be dead afterwards. Costs three executions, each within
    the job's own limits; a unit longer than LONG_UNIT_MS runs once.

    Raises :class:`ExecutionFault` if the unit cannot be run at all.
    """
    first = await child.execute(inputs)
    if first.wall_ms > LONG_UNIT_MS:
        sentence = (
            f"it takes {first.wall_ms / 1000:.0f} s, so its sensitivity to rounding was not "
            f"tested (the limit is {LONG_UNIT_MS // 1000} s)"
        )
        return Conditioning("too long", sentence, first)
    again = await child.execute(inputs)
    found = await _perturbed(child, inputs, first, again)
    return msgspec.structs.replace(found, warm_us=again.cpu_us)


async def _perturbed(
    child: SandboxJob, inputs: bytes, first: Execution, again: Execution
) -> Conditioning:
    if again.outputs != first.outputs:
        verdicts = await trio.to_thread.run_sync(_compare_exactly, first.outputs, again.outputs)
        sentence = f"the same unit, run twice here, gave different outputs: {_named(verdicts)}"
        return Conditioning("not deterministic", sentence, first)
    perturbed = await trio.to_thread.run_sync(perturb, inputs)
    if perturbed is None:
        why = "no floating-point input is nonzero"
        sentence = f"its sensitivity to rounding was not tested, since {why}"
        return Conditioning("untested", sentence, first)
    moved, step, bundle = perturbed
    try:
        third = await child.execute(bundle)
    except ExecutionFault as fault:
        if fault.kind in ("killed", "wall"):
            raise
        sentence = f"with the input {moved!r} perturbed by one millionth, the unit fails"
        return Conditioning("ill-conditioned", f"{sentence}: {fault.reason}", first)
    verdicts = await trio.to_thread.run_sync(compare, first.outputs, third.outputs, step)
    shifted = await trio.to_thread.run_sync(_shifted, first.outputs, third.outputs)
    if all(verdict.steady for verdict in verdicts):
        sentence = f"perturbing the input {moved!r} changed no output significantly"
        return Conditioning("steady", sentence, first, shifted)
    how = "by one millionth" if step == STEP else "by one half-precision step"
    sentence = f"perturbing the input {moved!r} {how} changes outputs: {_named(verdicts)}"
    return Conditioning("ill-conditioned", sentence, first, shifted, unsteady=third.outputs)


def perturb(inputs: bytes) -> tuple[str, float, bytes] | None:
    """The bundle ``inputs`` with its largest floating tensor moved; its name, the step, the bundle.

    ``None`` if there is none that a step would change. Of equally large ones the first is taken.
    """
    tensors = decode_bundle(inputs, len(inputs))
    floating = [i for i, tensor in enumerate(tensors) if tensor.dtype in FLOATS]
    for index in sorted(floating, key=lambda i: (-_elements(tensors[i]), i)):
        tensor = tensors[index]
        data = _moved(_array(tensor)).tobytes()
        if data != tensor.data:
            other = msgspec.structs.replace(tensor, data=data)
            changed = (*tensors[:index], other, *tensors[index + 1 :])
            step = HALF_STEP if tensor.dtype == "float16" else STEP
            return tensor.name, step, encode_bundle(changed)
    return None


def compare(reference: bytes, other: bytes, step: float = STEP) -> tuple[OutputVerdict, ...]:
    """Each output of the bundle ``other`` against the same one of ``reference``, by the rule."""
    return tuple(
        OutputVerdict(one.name, not detail, detail)
        for one, two in _paired(reference, other)
        for detail in [_difference(one, two, step)]
    )


def _paired(reference: bytes, other: bytes) -> Iterator[tuple[Tensor, Tensor]]:
    before, after = decode_bundle(reference, len(reference)), decode_bundle(other, len(other))
    return zip(before, after, strict=True)


def _compare_exactly(reference: bytes, other: bytes) -> tuple[OutputVerdict, ...]:
    return tuple(
        OutputVerdict(one.name, one == two, "" if one == two else "it differs")
        for one, two in _paired(reference, other)
    )


def _shifted(reference: bytes, other: bytes) -> tuple[str, ...]:
    """The floating outputs whose bytes are not the same."""
    return tuple(
        one.name for one, two in _paired(reference, other) if one.dtype in FLOATS and one != two
    )


def _moved(array: Array) -> Array:
    """``array`` with every element one step away, where that is finite."""
    flat = array.reshape(-1)
    # The bits of a hash, spread over as many elements as there are: the same on every machine.
    bits = np.frombuffer(
        b"".join(sha256(b"p2pfleet-perturbation" + bytes([i])) for i in range(128)), np.uint8
    )
    signs = np.resize(np.unpackbits(bits).astype(np.int8) * 2 - 1, flat.size)
    with np.errstate(over="ignore", invalid="ignore"):
        if array.dtype == np.float16:
            towards = np.where(signs > 0, np.float16(np.inf), np.float16(-np.inf))
            moved = np.where(flat == 0, flat, np.nextafter(flat, towards))
        else:
            moved = (flat * (1 + STEP * signs.astype(np.float64))).astype(array.dtype)
    kept: Array = np.where(np.isfinite(flat) & np.isfinite(moved), moved, flat)
    return kept


def _difference(one: Tensor, two: Tensor, step: float) -> str:
    """What is wrong with ``two``, measured against ``one``; empty if it is close enough."""
    if (one.name, one.dtype) != (two.name, two.dtype):
        return "its name or type changes"
    if one.shape != two.shape:
        return f"its shape changes from {list(one.shape)} to {list(two.shape)}"
    if one.data == two.data:
        return ""
    if one.dtype not in FLOATS:
        return f"{changed(one, two)} of {_elements(one)} elements change"
    found = distance(one, two)
    if found is None:
        return "NaNs or infinities appear or disappear"
    if within(found.diff, found.ref, _allowance(one.dtype, step)):
        return ""
    return f"it changes by {found.diff:.2g} (its largest element is {found.ref:.2g})"


def _allowance(dtype: str, step: float) -> Allowance:
    """What volunteers are allowed by default, or as much as ``step`` makes of it.

    Doubles are moved by as much as single precision, and so are allowed as much.
    """
    rule = DEFAULTS["float16" if dtype == "float16" else "float32"]
    if step == STEP:
        return rule
    amplified = round(AMPLIFICATION * step * RELATIVE_UNIT)
    return Allowance(rule.absolute, max(rule.relative, amplified))


def _named(verdicts: tuple[OutputVerdict, ...]) -> str:
    bad = [verdict for verdict in verdicts if not verdict.steady]
    shown = "; ".join(f"{verdict.name!r}: {verdict.detail}" for verdict in bad[:3])
    return shown + (f"; and {len(bad) - 3} more" if len(bad) > 3 else "")


def _elements(tensor: Tensor) -> int:
    return len(tensor.data) // np.dtype(tensor.dtype).itemsize


def _array(tensor: Tensor) -> Array:
    return np.frombuffer(tensor.data, np.dtype(tensor.dtype).newbyteorder("<")).reshape(
        tensor.shape
    )
