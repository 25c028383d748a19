"""Choose a job's batch size, and whether its volunteers can be asked for run options at all.

An item is what users call a unit: one call of the model. A batch is a protocol unit of several.
Volunteers older than protocol 1.3 skip a job with options, so these are used only where the gain
outweighs the loss of those volunteers.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec.structs import replace

from p2pfleet.core.errors import option
from p2pfleet.core.model.job import FixedQuorum, StopRule
from p2pfleet.core.model.notes import PACKING, Note
from p2pfleet.core.rules import terms
from p2pfleet.core.rules.credibility import replicas_missing
from p2pfleet.core.rules.shards import CROWD
from p2pfleet.core.rules.terms import BATCH_US, MAX_BATCH_BYTES, Load
from p2pfleet.jobs.request import TERMS, SubmitRequest
from p2pfleet.publisher.submit.submission import lease_ms, limits_of, stop_of, window_ms

UNIT_OVERHEAD_US: Final = 3_000
FULL_OPTIMIZATION_GAIN: Final = 1.2
SMALL_JOB: Final = 100
"""Fewer items are not batched: it would save next to nothing, and exclude older volunteers."""
LARGE_JOB: Final = 10_000
"""From this many short items on, a job is batched even if no volunteer is known yet."""
BUDGET_STEPS: Final = 1_000
"""Rounding a budget down to whole batches may lose at most ``1 / BUDGET_STEPS`` of it."""


class Audience(NamedTuple):
    """The connected volunteers that accept run options, and those that do not.

    ``checks`` has each volunteer's number of checks in the publisher's trust snapshot. ``classes``
    has the numeric classes that they offered, as needs. ``slots`` has the slot count of each
    available volunteer. The publisher computes the job too, on ``own_cores``.
    """

    current: int = 0
    older: int = 0
    checks: tuple[int, ...] = ()
    classes: tuple[str, ...] = ()
    own_cores: int = 0
    slots: tuple[int, ...] = ()

    def known(self, stop: StopRule) -> bool:
        """Whether enough volunteers are connected to judge the network by them."""
        return bool(self.own_cores or self.older) or self.current >= min(2, first_replicas(stop))

    def gains(self, factor: float, stop: StopRule) -> bool:
        """Whether an option that makes work ``factor`` times cheaper pays on this network."""
        if not self.older:
            return self.known(stop)
        enough = self.current >= first_replicas(stop)
        return enough and self.current * factor >= self.current + self.older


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
        return size, Note(note, PACKING) if size < asked else ""
    small = load.items < SMALL_JOB and load.input_bytes < MAX_BATCH_BYTES
    if small or request.unit_seconds is not None:
        return 1, ""
    stop, item_us = stop_of(request), load.item_us
    size = _within_budget(request, load.items, _preferred(request, load, audience), stop)
    gain = (item_us + UNIT_OVERHEAD_US) / (item_us + UNIT_OVERHEAD_US / size)
    large = load.items >= LARGE_JOB and gain >= 2
    pays = large or load.batch_us > BATCH_US
    if size == 1 or audience.gains(gain, stop) or (pays and not audience.known(stop)):
        left_out = f"{audience.older} connected volunteers are too old for batches and skip the job"
        note = f"{left_out}; {option('batch', 1)} includes them"
        return size, note if size > 1 and audience.older else ""
    note = "too few connected volunteers can run batches, so each unit is scheduled on its own"
    return 1, Note(f"{note}, which is slow; ask them to upgrade", PACKING) if large else ""


def timed(request: SubmitRequest, size: int, item_us: int) -> SubmitRequest:
    """Fit the lease and the window to batches of ``size`` items, unless ``request`` gives them."""
    batch_ms = size * item_us // 1000
    for name, ms, usual in (
        ("lease_s", terms.lease_for(batch_ms), terms.LEASE_MS),
        ("window_s", terms.window_for(batch_ms, request.decoding is not None), terms.WINDOW_MS),
    ):
        if size > 1 and getattr(request, name) is None and ms > usual:
            request = replace(request, **{name: min(ms / 1000, TERMS[name].high or 0)})
    return request


def _preferred(request: SubmitRequest, load: Load, audience: Audience) -> int:
    most_us = load.longest_us
    if request.window_s is not None:
        most_us = min(most_us, 1000 * window_ms(request) // 2)
    if request.lease_s is not None:
        most_us = min(most_us, 1000 * lease_ms(request) // 4)
    volunteers = max(audience.current, (request.shards or 0) * CROWD)
    size = terms.batch_for(load, stop_of(request), volunteers, audience.checks, most_us)
    return min(size, _fitting(request, load))


def _fitting(request: SubmitRequest, load: Load) -> int:
    limits = limits_of(request)
    return terms.batch_that_fits(load, limits.memory_bytes, limits.output_bytes)


def _within_budget(request: SubmitRequest, items: int, size: int, stop: StopRule) -> int:
    """Shrink ``size`` until a budget that covers all items also covers all batches."""
    if request.budget is None:
        return size
    least = stop.quorum if isinstance(stop, FixedQuorum) else 1
    size = max(1, min(size, request.budget // BUDGET_STEPS))
    while request.budget >= least * items and request.budget // size < least * -(-items // size):
        size -= 1
    return size
