"""Pin a job to the publisher's numeric class if its results depend on the processor.

An audit replaces every result that differs from the publisher's, so volunteers of another class
would compute such a job in vain (``protocol/offers.md``).
"""

from typing import Final

from p2pfleet.core.errors import option
from p2pfleet.core.model.needs import class_need
from p2pfleet.publishing.node.submit.batch_size import Audience
from p2pfleet.publishing.node.submit.submission import audit_ppm
from p2pfleet.publishing.records.request import SubmitRequest

QUANTISED: Final = "the model is quantised"
EXACT: Final = "floating-point outputs are compared byte for byte"
SENSITIVE: Final = "the model amplifies rounding errors beyond the tolerance"
_REPLACED: Final = "an audit replaces any result that differs from this machine's"


def pin_class(
    request: SubmitRequest, cause: str, own_class: bytes, audience: Audience
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Decide whether only volunteers of the publisher's numeric class may run a job.

    Args:
        cause: Why the job's results depend on the class; empty if they do not.
        own_class: The publisher's class; empty if it is unknown.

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
    connected = audience.volunteers
    count = f"; that is {alike} of the {connected} connected now" if alike < connected else ""
    return (need,), (f"{why}. Only {same_class()}{count}",)


def same_class() -> str:
    """Say who takes part in a job that is pinned to this machine's numeric class."""
    return (
        f"volunteers with this machine's numeric class take part ({option('audit', 0)} accepts "
        "other classes and prints no error bound)"
    )
