"""Choose whether the prompts of a generation job go into batches.

Volunteers of releases 0.2.0 and 0.3.0 skip such a job, so batches are used only where the publisher
would otherwise be the bottleneck.
"""

from __future__ import annotations

from typing import Final

from p2pfleet.core.errors import option
from p2pfleet.core.rules.terms import LEAST_PROMPTS, Load
from p2pfleet.jobs.request import SubmitRequest
from p2pfleet.publisher.submit.batching import LARGE_JOB, Audience, batch_size
from p2pfleet.publisher.submit.submission import stop_of

PROMPT_UNIT_US: Final = 9_000
"""The CPU time that the publisher's single-threaded node spends on a unit of a generation job."""
VOLUNTEER_SLOTS: Final = 4


def prompts_per_batch(request: SubmitRequest, load: Load, audience: Audience) -> tuple[int, str]:
    """Return the size as :func:`batch_size` does, or 1 where batches of prompts do not pay."""
    volunteers = audience.current + audience.older
    size, note = batch_size(request, load, audience._replace(current=volunteers, older=0))
    if request.batch is None and size < LEAST_PROMPTS:
        return 1, ""
    if request.batch is not None or not audience.older:
        return size, note
    # While a slot computes one prompt, the publisher has to handle one for each slot.
    handling_us = PROMPT_UNIT_US * VOLUNTEER_SLOTS * volunteers
    gain = max(load.item_us, handling_us) / max(load.item_us, handling_us / size)
    if audience.gains(gain, stop_of(request)):
        return size, (
            f"{audience.older} connected volunteers are too old for batches of prompts and skip "
            f"the job; {option('batch', 1)} includes them"
        )
    note = (
        f"{audience.older} connected volunteers are too old for batches of prompts, so each prompt "
        "is scheduled on its own, which slows a large network; ask them to upgrade"
    )
    return 1, note if load.items >= LARGE_JOB else ""
