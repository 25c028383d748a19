"""Pin a job to the publisher's numeric class if its results depend on the processor.

An audit replaces every result that differs from the publisher's, so volunteers of another class
would compute such a job in vain (``protocol/offers.md``).
"""

from __future__ import annotations

from typing import Final

from p2pfleet.core.errors import option
from p2pfleet.core.model.needs import class_need
from p2pfleet.jobs.request import SubmitRequest
from p2pfleet.publisher.submit.batching import Audience, first_replicas
from p2pfleet.publisher.submit.submission import audit_ppm, stop_of

QUANTISED: Final = "the model is quantised"
EXACT: Final = "floating-point outputs are compared byte for byte"
SENSITIVE: Final = "the model amplifies rounding errors beyond the tolerance"
_REPLACED: Final = "an audit replaces any result that differs from this machine's"


def pin_class(
    request: SubmitRequest, cause: str, own_class: bytes, audience: Audience, has_needs: bool
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Decide whether only volunteers of the publisher's numeric class may run a job.

    Args:
        cause: Why the job's results depend on the class; empty if they do not.
        own_class: The publisher's class; empty if it is unknown.
        has_needs: Whether the job has other needs, so that volunteers of 0.1.0 skip it anyway.

    Returns:
        The needs to add to the unit table, and the notes for the user.
    """
    if not cause:
        return (), ()
    why, need = f"{cause}, so results can depend on the processor", class_need(own_class)
    alike = audience.classes.count(need)
    if not audit_ppm(request):
        return (), (
            f"{why}. With {option('audit', 0)}, volunteers of every numeric class take part and no "
            "error bound is printed; a result needs volunteers that agree, or is computed here",
        )
    if not own_class:
        return (), (
            f"{why}. This machine's numeric class is unknown ('p2pfleet doctor' says why), so "
            f"volunteers of every class take part, and {_REPLACED}",
        )
    if audience.older and not has_needs and alike < first_replicas(stop_of(request)):
        return (), (
            f"{why}. The job needs the connected volunteers of release 0.1.0, which skip a job for "
            f"one numeric class, so every class takes part. The error bound holds: {_REPLACED}",
        )
    connected = audience.current + audience.older
    count = f"; that is {alike} of the {connected} connected now" if alike < connected else ""
    return (need,), (f"{why}. Only {same_class()}{count}",)


def same_class() -> str:
    """Say who takes part in a job that is pinned to this machine's numeric class."""
    return (
        f"volunteers with this machine's numeric class take part ({option('audit', 0)} accepts "
        "other classes and prints no error bound)"
    )
