"""Say how a volunteer gives way to other programs, for its log, ``status`` and ``doctor``."""

from p2pfleet.core.model.energy import Preferences
from p2pfleet.ports.replies.node import PriorityView
from p2pfleet.system.linux.cpu_groups import cpu_standing

_SETTLED = {
    "yields": "other programs get the processor first",
    "allotted": "the node has a batch job or a container of its own, and uses what that is given",
}


def priority_view(preferences: Preferences) -> PriorityView:
    """Describe this process, which runs units under ``preferences``."""
    standing, most = cpu_standing(), preferences.max_others_cpu_pct
    then = (
        "and does not pause for them"
        if most is None
        else f"so it pauses while they use over {most:g} % of the processor"
    )
    competing = f"the node cannot yield to programs in other control groups, {then}"
    return PriorityView(
        standing=standing, pauses=most is not None, text=_SETTLED.get(standing, competing)
    )
