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

from collections.abc import Iterator
from math import prod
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
"""A unit that takes longer than this runs only once, because the user is waiting."""

Array = np.ndarray[Any, Any]
Verdict = Literal["steady", "ill-conditioned", "not deterministic", "too long", "untested"]


class Conditioning(msgspec.Struct, frozen=True):
    """The result of the sensitivity test.

    ``sentence`` explains the verdict to the user. ``shifted`` names the floating-point outputs that
    the perturbation changed at all. ``warm_us`` is the CPU time of the second run. ``unsteady`` is
    the output for the perturbed input, if it is outside the tolerance.
    """

    verdict: Verdict
    sentence: str
    first: Execution
    shifted: tuple[str, ...] = ()
    warm_us: int | None = None
    unsteady: bytes = b""


async def examine(child: SandboxJob, inputs: bytes) -> Conditioning:
    """Run one unit three times in ``child``, the last time with a perturbed input.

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
        differing = await trio.to_thread.run_sync(_differing, first.outputs, again.outputs)
        changes = {one.name: "it differs" for one in differing}
        sentence = f"the same unit, run twice here, gave different outputs: {_named(changes)}"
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
    changes = await trio.to_thread.run_sync(compare, first.outputs, third.outputs, step)
    differing = await trio.to_thread.run_sync(_differing, first.outputs, third.outputs)
    shifted = tuple(one.name for one in differing if one.dtype in FLOATS)
    if not changes:
        sentence = f"perturbing the input {moved!r} changed no output significantly"
        return Conditioning("steady", sentence, first, shifted)
    how = "by one millionth" if step == STEP else "by one half-precision step"
    sentence = f"perturbing the input {moved!r} {how} changes outputs: {_named(changes)}"
    return Conditioning("ill-conditioned", sentence, first, shifted, unsteady=third.outputs)


def perturb(inputs: bytes) -> tuple[str, float, bytes] | None:
    """Perturb the largest floating-point tensor; return its name, the step and the new bundle.

    The first of equally large tensors is taken. Returns ``None`` if a step would change no tensor.
    """
    tensors = decode_bundle(inputs, len(inputs))
    floating = [i for i, tensor in enumerate(tensors) if tensor.dtype in FLOATS]
    for index in sorted(floating, key=lambda i: (-prod(tensors[i].shape), i)):
        tensor = tensors[index]
        data = _moved(
            np.frombuffer(tensor.data, np.dtype(tensor.dtype).newbyteorder("<"))
        ).tobytes()
        if data != tensor.data:
            other = msgspec.structs.replace(tensor, data=data)
            changed = (*tensors[:index], other, *tensors[index + 1 :])
            step = HALF_STEP if tensor.dtype == "float16" else STEP
            return tensor.name, step, encode_bundle(changed)
    return None


def compare(reference: bytes, other: bytes, step: float = STEP) -> dict[str, str]:
    """Describe, by name, each output of ``other`` that is too far from that of ``reference``."""
    pairs = _paired(reference, other)
    return {one.name: change for one, two in pairs if (change := _difference(one, two, step))}


def _paired(reference: bytes, other: bytes) -> Iterator[tuple[Tensor, Tensor]]:
    before, after = decode_bundle(reference, len(reference)), decode_bundle(other, len(other))
    return zip(before, after, strict=True)


def _differing(reference: bytes, other: bytes) -> list[Tensor]:
    """Return the outputs of ``reference`` whose bytes differ in ``other``."""
    return [one for one, two in _paired(reference, other) if one != two]


def _moved(flat: Array) -> Array:
    """Perturb each element by one step, unless it or the result is not finite."""
    # The signs repeat the bits of a fixed hash, so they are the same on every machine.
    bits = np.frombuffer(
        b"".join(sha256(b"p2pfleet-perturbation" + bytes([i])) for i in range(128)), np.uint8
    )
    signs = np.resize(np.unpackbits(bits).astype(np.int8) * 2 - 1, flat.size)
    with np.errstate(over="ignore", invalid="ignore"):
        if flat.dtype == np.float16:
            towards = np.where(signs > 0, np.float16(np.inf), np.float16(-np.inf))
            moved = np.where(flat == 0, flat, np.nextafter(flat, towards))
        else:
            moved = (flat * (1 + STEP * signs.astype(np.float64))).astype(flat.dtype)
    kept: Array = np.where(np.isfinite(flat) & np.isfinite(moved), moved, flat)
    return kept


def _difference(one: Tensor, two: Tensor, step: float) -> str:
    """Describe how ``two`` differs from ``one``; empty if it is within the tolerance."""
    if (one.name, one.dtype) != (two.name, two.dtype):
        return "its name or type changes"
    if one.shape != two.shape:
        return f"its shape changes from {list(one.shape)} to {list(two.shape)}"
    if one.data == two.data:
        return ""
    if one.dtype not in FLOATS:
        return f"{changed(one, two)} of {prod(one.shape)} elements change"
    found = distance(one, two)
    if found is None:
        return "NaNs or infinities appear or disappear"
    if within(found.diff, found.ref, _allowance(one.dtype, step)):
        return ""
    return f"it changes by {found.diff:.2g} (its largest element is {found.ref:.2g})"


def _allowance(dtype: str, step: float) -> Allowance:
    """Return the default tolerance between volunteers, widened for a larger ``step``.

    float64 inputs are perturbed as much as float32 ones, so both types get the same tolerance.
    """
    rule = DEFAULTS["float16" if dtype == "float16" else "float32"]
    if step == STEP:
        return rule
    amplified = round(AMPLIFICATION * step * RELATIVE_UNIT)
    return Allowance(rule.absolute, max(rule.relative, amplified))


def _named(changes: dict[str, str]) -> str:
    bad = [f"{name!r}: {change}" for name, change in changes.items()]
    return "; ".join(bad[:3]) + (f"; and {len(bad) - 3} more" if len(bad) > 3 else "")
