"""Choose whether the prompts of a generation job go into batches."""

from p2pfleet.core.rules.terms import LEAST_PROMPTS, Load
from p2pfleet.publishing.node.submit.batch_size import Audience, batch_size
from p2pfleet.publishing.records.request import SubmitRequest


def prompts_per_batch(request: SubmitRequest, load: Load, audience: Audience) -> tuple[int, str]:
    """Return the size as :func:`batch_size` does, or 1 where batches of prompts do not pay."""
    size, note = batch_size(request, load, audience)
    return (1, "") if request.schedule.batch is None and size < LEAST_PROMPTS else (size, note)
