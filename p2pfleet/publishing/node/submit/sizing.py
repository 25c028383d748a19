"""Find the number of rows per unit that gives a target duration.

Growing prefixes of the largest file run in the publisher's sandbox until one takes about the target
time, the file ends, or a job limit is hit, so the chosen size is known to fit the limits. CPU time
is measured, because a model runs on one thread and other programs may delay it.
"""

from pathlib import Path

import msgspec
import trio

from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.wire.tensors import decode_bundle
from p2pfleet.ports.sandbox import ExecutionFault, ModelSignature
from p2pfleet.publishing.node.submit.ringers import Bench
from p2pfleet.publishing.node.submit.trial import cannot_run, reported, split_axis
from p2pfleet.publishing.records.input_files import input_files
from p2pfleet.publishing.records.request import Reading, SubmitRequest
from p2pfleet.tables.inputs import Split, units_from_files

GROWTH = 8
NEAR_ENOUGH, NEAR_REFUSED = 0.75, 1.5
COST_MS, MANY = 30, 1_000
"""A unit's overhead on each volunteer (``protocol/shards.md``), and the number of units from which
the user is told about it."""


class Sized(msgspec.Struct, frozen=True):
    """The ``split`` that was chosen, and a ``note`` on it for the publisher."""

    split: str
    note: str


def measures(reading: Reading) -> bool:
    """Whether the unit size must be measured: it was neither given nor found by an earlier run."""
    return reading.unit_seconds is not None and ":" not in (reading.split or "")


def small_units(reading: Reading, units: int, cpu_ms: int) -> tuple[str, ...]:
    """Return a note if the inputs were split into many units that take less than their overhead."""
    if reading.split is None or reading.unit_seconds is not None:
        return ()
    if units < MANY or cpu_ms >= COST_MS:
        return ()
    return (
        f"a unit takes {max(1, cpu_ms)} ms here, less than its scheduling overhead: "
        f"{option('unit_seconds', 5)} makes fewer, larger units",
    )


async def sized(request: SubmitRequest, bench: Bench, signature: ModelSignature) -> Sized:
    """Choose the split whose units take about ``request.unit_seconds``.

    The units run on ``bench``, whose child is restarted afterwards. Raises
    :class:`P2pfleetError` if the inputs cannot be split on that axis, or a single row fails.
    """
    assert request.reading.unit_seconds is not None
    axis = split_axis(request.reading)
    free = [spec for spec in signature.inputs if axis < len(spec.shape)]
    lengths = {spec.shape[axis] for spec in free}
    if len(lengths) == 1 and None not in lengths:
        (length,) = lengths
        return Sized(f"{axis}:{length}", f"units of {length} along axis {axis}: the model accepts "
        "no other size")  # fmt: skip
    names = frozenset(spec.name for spec in free if spec.shape[axis] is None)
    if not names:
        raise usage_error(
            f"No input of the model has a variable axis {axis}, so the unit size cannot be chosen.",
            f"Omit {option('unit_seconds')}, or choose another axis with {option('split')}.",
        )
    files = await trio.to_thread.run_sync(input_files, map(Path, request.inputs))
    largest = max(files, key=lambda path: path.stat().st_size)

    def first_unit(size: int) -> tuple[bytes, int]:
        """Return the first unit of the largest file, and its number of rows."""
        units = units_from_files(
            [largest], signature, Split(axis, size), columns=request.reading.columns,
            sheet=request.reading.sheet, header=request.reading.header,
        )  # fmt: skip
        _, bundle = next(iter(units))
        tensors = decode_bundle(bundle, len(bundle))
        return bundle, next(one.shape[axis] for one in tensors if one.name in names)

    wanted_ms = request.reading.unit_seconds * 1000
    size, took_ms, refused, why = 0, 0, None, ""
    following = 1
    while following > size:
        bundle, rows = await trio.to_thread.run_sync(first_unit, following)
        if rows <= size:
            why = "no input is larger"
            break
        try:
            took_ms = (await bench.run(bundle)).cpu_ms
            size = rows
        except ExecutionFault as fault:
            if fault.kind == "killed" or not size:
                raise cannot_run(largest.stem, *reported(fault, request)) from fault
            refused, why = rows, f"a larger unit exceeds a limit of the job ({fault.kind})"
        following = next_size(size, took_ms, wanted_ms, refused)
    await bench.renew()
    if took_ms * NEAR_ENOUGH > wanted_ms:
        smaller = _rounded(size * wanted_ms / took_ms)
        took_ms, size = round(took_ms * smaller / size), smaller
    note = f"units of {size} along axis {axis}: one takes about {max(1, took_ms) / 1000:.2g} s here"
    return Sized(f"{axis}:{size}", f"{note}, and {why}" if why else note)


def next_size(size: int, took_ms: int, wanted_ms: float, refused: int | None = None) -> int:
    """Return the number of rows to try next, or ``size`` to end the search.

    ``size`` rows ran in ``took_ms``. ``refused`` is the smallest size that exceeded a limit.
    """
    if took_ms >= NEAR_ENOUGH * wanted_ms:
        return size
    following = min(size * GROWTH, _rounded(size * wanted_ms / max(1, took_ms)))
    if refused is not None:
        following = min(following, (size + refused) // 2)
        if refused <= NEAR_REFUSED * size:
            return size
    return max(size, following)


def _rounded(size: float) -> int:
    """Round down to two significant digits, but not below 1."""
    whole = max(1, int(size))
    unit: int = 10 ** max(0, len(str(whole)) - 2)
    return whole // unit * unit
