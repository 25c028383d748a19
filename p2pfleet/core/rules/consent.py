"""Rules for whether a node agrees to run a publisher's job (``protocol/volunteers.md``)."""

from collections.abc import Collection

from p2pfleet.core.errors import ACCEPT, Ignore, Reject, Verdict
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.capability import version_at_least as version_at_least  # noqa: PLC0414
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.ids import NetworkId, PeerId
from p2pfleet.core.model.needs import ALL_CONTRIB_OPS, CLASS, CONTRIB_OPS, ENGINE_NEEDS
from p2pfleet.core.wire.messages import Requirement

TRUSTED_GRADES = ("A", "B", "C")
STRANGERS_GRADES = ("A", "B")


def refused(capability: Capability, trusted: bool) -> str:
    """Return why a node's sandbox rules out a publisher's work; empty if it does not."""
    if capability.grade not in TRUSTED_GRADES:
        return "no work is run: the sandbox does not work on this machine (grade none)"
    if trusted:
        return ""
    if capability.grade not in STRANGERS_GRADES:
        return (
            f"the sandbox is too weak for untrusted jobs (grade {capability.grade}): only "
            "jobs of trusted publishers are run"
        )
    return ""


def unwanted(choice: Choice, publisher: PeerId, subject: str, trusted: bool) -> str:
    """Return why the owner's work filter excludes a job; empty if it does not.

    Denial overrides everything. Subjects do not filter allowed or ``trusted`` publishers.
    """
    if publisher in choice.deny:
        return "its publisher is denied here"
    if trusted or publisher in choice.allow:
        return ""
    if not choice.strangers:
        return "its publisher is not on this node's allow list"
    if subject in choice.not_subjects:
        return f"this node does not run jobs about {subject}"
    if choice.subjects and subject not in choice.subjects:
        return f"this node only runs jobs about {', '.join(choice.subjects)}, not about {subject}"
    return ""


def unaccepted(needs: Collection[str], accepts: Collection[str]) -> str:
    """Return why a node that ``accepts`` these needs skips a job; empty if it does not."""
    missing = set(needs).difference(accepts)
    if any(need.startswith(CLASS) for need in missing):
        return "it runs only on processors of its publisher's numeric class"
    if missing - {CONTRIB_OPS, ALL_CONTRIB_OPS, *ENGINE_NEEDS}:
        return "it needs a newer version of p2pfleet"
    if CONTRIB_OPS in missing:
        return "its model uses com.microsoft operators, and this node has contrib_ops = false"
    if missing & ENGINE_NEEDS:
        return "it needs a newer version of ONNX Runtime"
    if missing:
        return "its model uses unreviewed com.microsoft operators, which need contrib_ops = true"
    return ""


def judge_requirement(
    requirement: Requirement, network: NetworkId, owner: PeerId | None, known: int | None
) -> Verdict:
    """Validate a requirement. ``known`` is the sequence of the one in force."""
    if requirement.network != network:
        return Reject("the requirement belongs to another network")
    if owner is None or requirement.owner != owner:
        return Reject("somebody else than the network's owner asks for something")
    if known is not None and requirement.sequence <= known:
        return Ignore("the requirement is not newer than the one that applies")
    return ACCEPT
