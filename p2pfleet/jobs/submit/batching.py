"""Choose a job's batch size, and whether its volunteers can be asked for run options at all.

An item is what users call a unit: one call of the model. A batch is a protocol unit of several.
Volunteers older than protocol 1.3 skip a job with options, so these are used only where the gain
outweighs the loss of those volunteers.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from p2pfleet.core.errors import option
from p2pfleet.core.model.job import MAX_BATCH, FixedQuorum, StopRule
from p2pfleet.core.rules.credibility import replicas_missing
from p2pfleet.core.rules.shards import CROWD
from p2pfleet.core.rules.terms import batch_for_records
from p2pfleet.jobs.submit.request import SubmitRequest
from p2pfleet.jobs.submit.submission import lease_ms, limits_of, stop_of, window_ms

BATCH_US: Final = 2_000_000
"""The CPU time of a full batch: well below the default window for commitments."""
SHORT_BATCH_US: Final = 500_000
"""Below this, the overhead of further batches costs more than a shorter tail saves."""
BUSY_UNIT_OVERHEAD_US: Final = 25_000
"""What a protocol unit costs all nodes together when a model has displaced their caches."""
BATCH_BYTES: Final = 15 * 2**20
MAX_BATCH_BYTES: Final = 32 * 2**20
"""The bound on a batch's input even if all its items were the largest."""
OUTPUT_MARGIN: Final = 16
"""A batch's output must fit the output limit, and may depend on data that the trial did not see."""
EQUAL_INPUTS_MARGIN: Final = 4
FIXED_OUTPUT_MARGIN: Final = 2
EXECUTIONS_PER_VOLUNTEER: Final = 8
MIN_BATCHES: Final = 8
ITEM_OVERHEAD_US: Final = 50
UNIT_OVERHEAD_US: Final = 3_000
FULL_OPTIMIZATION_GAIN: Final = 1.2
SMALL_JOB: Final = 100
"""Fewer items are not batched: it would save next to nothing, and exclude older volunteers."""
LARGE_JOB: Final = 10_000
"""From this many items on, a job is batched even if no volunteer is known yet."""
BUDGET_STEPS: Final = 1_000
"""A budget is rounded down to whole batches, which must lose at most one part in this many."""


class Audience(NamedTuple):
    """The connected volunteers that accept run options, and those that do not.

    ``checks`` has each one's number of checks in the publisher's trust snapshot, and ``classes``
    the need of each one's numeric class, where it has offered one.
    """

    current: int = 0
    older: int = 0
    checks: tuple[int, ...] = ()
    classes: tuple[str, ...] = ()

    def known(self, stop: StopRule) -> bool:
        """Whether enough volunteers are connected to judge the network by them."""
        return bool(self.older) or self.current >= min(2, first_replicas(stop))

    def gains(self, factor: float, stop: StopRule) -> bool:
        """Whether an option that makes work ``factor`` times cheaper pays on this network."""
        if not self.older:
            return self.known(stop)
        enough = self.current >= first_replicas(stop)
        return enough and self.current * factor >= self.current + self.older


class Load(NamedTuple):
    """What is known of a job's items.

    Attributes:
        items: How many were read. The job may have more.
        input_bytes: The size of all these.
        largest_bytes: The size of the largest.
        output_bytes: The largest output in the trial.
        cpu_us: The longest time in the trial.
        fixed_outputs: Whether the model declares every output's whole shape.
    """

    items: int
    input_bytes: int
    largest_bytes: int
    output_bytes: int
    cpu_us: int
    fixed_outputs: bool = False


def first_replicas(stop: StopRule) -> int:
    """Return how many volunteers without a reputation decide a unit."""
    if isinstance(stop, FixedQuorum):
        return stop.quorum
    return replicas_missing({}, 0, stop.faulty_ppm, stop.error_ppb) or stop.replicas_max


def batch_size(request: SubmitRequest, load: Load, audience: Audience) -> tuple[int, str]:
    """Return the number of items in a batch (1: plain units), and a note or an empty string."""
    if request.batch is not None:
        asked = min(request.batch, load.items)
        size = max(1, min(asked, _fitting(request, load)))
        note = f"batches have {size:,} units instead of {asked:,}, to stay within the size limits"
        return size, note if size < asked else ""
    small = load.items < SMALL_JOB and load.input_bytes < MAX_BATCH_BYTES
    if small or request.unit_seconds is not None:
        return 1, ""
    stop, item_us = stop_of(request), load.cpu_us + ITEM_OVERHEAD_US
    size = _within_budget(request, load.items, _preferred(request, load, audience), stop)
    gain = (item_us + UNIT_OVERHEAD_US) / (item_us + UNIT_OVERHEAD_US / size)
    large = load.items >= LARGE_JOB and gain >= 2
    if size == 1 or audience.gains(gain, stop) or (large and not audience.known(stop)):
        left_out = f"{audience.older} connected volunteers are too old for batches and skip the job"
        note = f"{left_out}; {option('batch', 1)} includes them"
        return size, note if size > 1 and audience.older else ""
    note = "too few connected volunteers can run batches, so each unit is scheduled on its own"
    return 1, f"{note}, which is slow; ask them to upgrade" if large else ""


def _preferred(request: SubmitRequest, load: Load, audience: Audience) -> int:
    item_us = load.cpu_us + ITEM_OVERHEAD_US
    batch_us = min(BATCH_US, 1000 * window_ms(request) // 2, 1000 * lease_ms(request) // 4)
    item_bytes = max(1, load.input_bytes // load.items, load.output_bytes)
    most = min(batch_us // item_us, BATCH_BYTES // item_bytes, _fitting(request, load), MAX_BATCH)
    stop, overhead = stop_of(request), BUSY_UNIT_OVERHEAD_US / item_us
    most = min(most, batch_for_records(stop, load.items, audience.checks, overhead))
    replicas = stop.quorum if isinstance(stop, FixedQuorum) else 1
    volunteers = max(4, audience.current, (request.shards or 0) * CROWD)
    short_tail = load.items * replicas // (EXECUTIONS_PER_VOLUNTEER * volunteers)
    spread = load.items // max(MIN_BATCHES, 2 * volunteers)
    return max(1, min(most, spread, max(short_tail, SHORT_BATCH_US // item_us)))


def _fitting(request: SubmitRequest, load: Load) -> int:
    limits = limits_of(request)
    equal = load.input_bytes == load.items * load.largest_bytes
    margin = EQUAL_INPUTS_MARGIN if equal else OUTPUT_MARGIN
    margin = FIXED_OUTPUT_MARGIN if load.fixed_outputs else margin
    return min(
        min(MAX_BATCH_BYTES, limits.memory_bytes // 4) // max(1, load.largest_bytes),
        limits.output_bytes // (margin * max(64, load.output_bytes)),
    )


def _within_budget(request: SubmitRequest, items: int, size: int, stop: StopRule) -> int:
    """Shrink ``size`` until a budget that covers all items also covers all batches."""
    if request.budget is None:
        return size
    least = stop.quorum if isinstance(stop, FixedQuorum) else 1
    size = max(1, min(size, request.budget // BUDGET_STEPS))
    while request.budget >= least * items and request.budget // size < least * -(-items // size):
        size -= 1
    return size
