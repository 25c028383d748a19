"""Choose a job's batch size.

An item is what users call a unit: one call of the model. A batch is a protocol unit of several.
"""

from typing import Final, NamedTuple

from p2pfleet.core.model.job import FixedQuorum, StopRule
from p2pfleet.core.model.notes import PACKING, Note
from p2pfleet.core.rules import terms
from p2pfleet.core.rules.credibility import replicas_missing
from p2pfleet.core.rules.shards import CROWD
from p2pfleet.core.rules.terms import LEAST_PROMPTS, MAX_BATCH_BYTES, Load
from p2pfleet.publishing.node.submit.submission import lease_ms, limits_of, stop_of, window_ms
from p2pfleet.publishing.records.request import TERMS, SubmitRequest
from p2pfleet.publishing.records.term_groups import JobLimits

SMALL_JOB: Final = 100
"""Fewer items are not batched: it would save next to nothing."""
BUDGET_STEPS: Final = 1_000
"""Rounding a budget down to whole batches may lose at most ``1 / BUDGET_STEPS`` of it."""


class Audience(NamedTuple):
    """The connected ``volunteers`` that could compute a job.

    ``checks`` has each volunteer's number of checks in the publisher's trust snapshot. ``classes``
    has the numeric classes that they offered, as needs. ``slots`` has the slot count of each
    available volunteer. The publisher computes the job too, on ``publisher_cores``.
    """

    volunteers: int = 0
    checks: tuple[int, ...] = ()
    classes: tuple[str, ...] = ()
    publisher_cores: int = 0
    slots: tuple[int, ...] = ()


def first_replicas(stop: StopRule) -> int:
    """Return how many volunteers without a reputation decide a unit."""
    if isinstance(stop, FixedQuorum):
        return stop.quorum
    return replicas_missing({}, 0, stop.faulty_ppm, stop.error_ppb) or stop.replicas_max


def batch_size(request: SubmitRequest, load: Load, audience: Audience) -> tuple[int, str]:
    """Return the number of items in a batch (1: plain units), and a note or an empty string."""
    if request.schedule.batch is not None:
        asked = min(request.schedule.batch, load.items)
        size = max(1, min(asked, _fitting(request, load)))
        note = f"batches have {size:,} units instead of {asked:,}, to stay within the size limits"
        return size, Note(note, PACKING) if size < asked else ""
    small = load.items < SMALL_JOB and load.input_bytes < MAX_BATCH_BYTES
    if small or request.reading.unit_seconds is not None:
        return 1, ""
    size = _preferred(request, load, audience)
    return _within_budget(request.limits, load.items, size, stop_of(request.checking)), ""


def prompts_per_batch(request: SubmitRequest, load: Load, audience: Audience) -> tuple[int, str]:
    """Return the size as :func:`batch_size` does, or 1 where batches of prompts do not pay."""
    size, note = batch_size(request, load, audience)
    return (1, "") if request.schedule.batch is None and size < LEAST_PROMPTS else (size, note)


def timed(request: SubmitRequest, size: int, item_us: int) -> SubmitRequest:
    """Fit the lease and the window to batches of ``size`` items, unless ``request`` gives them."""
    batch_ms = size * item_us // 1000
    given = request.params()
    for name, ms, usual in (
        ("lease_s", terms.lease_for(batch_ms), terms.LEASE_MS),
        ("window_s", terms.window_for(batch_ms, request.decoding is not None), terms.WINDOW_MS),
    ):
        if size > 1 and name not in given and ms > usual:
            request = request.changed(**{name: min(ms / 1000, TERMS[name].high or 0)})
    return request


def _preferred(request: SubmitRequest, load: Load, audience: Audience) -> int:
    most_us = load.longest_us
    if request.schedule.window_s is not None:
        most_us = min(most_us, 1000 * window_ms(request.schedule) // 2)
    if request.limits.lease_s is not None:
        most_us = min(most_us, 1000 * lease_ms(request.limits) // 4)
    volunteers = max(audience.volunteers, (request.schedule.shards or 0) * CROWD)
    size = terms.batch_for(load, stop_of(request.checking), volunteers, audience.checks, most_us)
    return min(size, _fitting(request, load))


def _fitting(request: SubmitRequest, load: Load) -> int:
    limits = limits_of(request.limits)
    return terms.batch_that_fits(load, limits.memory_bytes, limits.output_bytes)


def _within_budget(limits: JobLimits, items: int, size: int, stop: StopRule) -> int:
    """Shrink ``size`` until a budget that covers all items also covers all batches."""
    if limits.budget is None:
        return size
    least = stop.quorum if isinstance(stop, FixedQuorum) else 1
    size = max(1, min(size, limits.budget // BUDGET_STEPS))
    while limits.budget >= least * items and limits.budget // size < least * -(-items // size):
        size -= 1
    return size
