"""Split a job between the publisher's cores and its volunteers, so that both end together."""

from collections.abc import Mapping
from typing import Final, NamedTuple

LIMITS: Final = {
    "own_cores": "this machine's cores, which compute the whole job",
    "volunteers": "the volunteers' cores; more volunteers would shorten the job",
    "upload": "your upload, which carries the inputs; more volunteers would not help",
    "download": "your download, which carries the outputs; more volunteers would not help",
    "model": "your upload, which must carry the model before a volunteer can begin",
    "audits": "the audits on this machine; more volunteers would not help",
    "publisher": "the units that this node can settle in a second; larger batches would help",
    "preparation": "reading and preparing the inputs on this machine",
}
"""What can limit a job, by the name that ``--json`` gives."""


class Split(NamedTuple):
    """The ``share`` of the job that volunteers compute, its time, and a key of ``LIMITS``."""

    share: float
    seconds: float
    limit: str


def split(
    needs_s: Mapping[str, float], model_s: float, own_s: float | None, audited: float
) -> Split | None:
    """Return the fastest split; ``None`` if nobody computes.

    Args:
        needs_s: How long each resource would be busy if volunteers computed the whole job. They
            work side by side, so the slowest sets the pace. Empty without volunteers.
        model_s: The upload of the model, during which only the publisher computes.
        own_s: The whole job on the publisher's own cores; ``None`` if it gives none.
        audited: The share of the volunteers' results that the publisher executes again.
    """
    if not needs_s:
        return None if own_s is None else Split(0.0, own_s, "own_cores")
    limit = max(needs_s, key=needs_s.__getitem__)
    whole_s, share = needs_s[limit], 1.0
    if own_s is not None:
        if own_s <= model_s:
            return Split(0.0, own_s, "model")
        # model_s + share * whole_s == own_s * (1 - share + share * audited)
        share = min(1.0, (own_s - model_s) / (whole_s + own_s * (1 - audited)))
    return Split(share, model_s + share * whole_s, "model" if model_s > share * whole_s else limit)
