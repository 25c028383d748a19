"""Rules for whether a node agrees to run a publisher's job (``protocol/volunteers.md``)."""

from __future__ import annotations

import re
from collections.abc import Collection

from p2pfleet.core.errors import ACCEPT, Ignore, Reject, Verdict
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.ids import NetworkId, PeerId
from p2pfleet.core.model.needs import ALL_CONTRIB_OPS, CLASS, CONTRIB_OPS
from p2pfleet.core.wire.messages import Requirement

TRUSTED_GRADES = ("A", "B", "C")
STRANGERS_GRADES = ("A", "B")

_NUMBERS = re.compile(r"[0-9]+(?:\.[0-9]+){0,3}")


def version_at_least(version: str, minimum: str) -> bool:
    """Whether ``version`` is not older than ``minimum``.

    Compared are the first four numbers, of which missing ones are 0; what follows them (rc, dev)
    counts for nothing. A version that does not begin with a number is older than any.
    """
    have, want = _NUMBERS.match(version), _NUMBERS.match(minimum)
    if have is None or want is None:
        return False
    return _padded(have.group()) >= _padded(want.group())


def _padded(numbers: str) -> list[int]:
    found = [int(number) for number in numbers.split(".")]
    return found + [0] * (4 - len(found))


def refused(capability: Capability, minimum: str | None, trusted: bool) -> str:
    """Why a node with this capability runs no work of a publisher; empty if it does.

    ``minimum`` is the version of onnxruntime that the network asks for, ``trusted`` whether the
    node's owner named the publisher.
    """
    if capability.grade not in TRUSTED_GRADES:
        return "no work is run: the sandbox does not work on this machine (grade none)"
    if trusted:
        return ""
    if capability.grade not in STRANGERS_GRADES:
        return (
            f"the sandbox is too weak for untrusted jobs (grade {capability.grade}): only "
            "jobs of trusted publishers are run"
        )
    if minimum is not None and not version_at_least(capability.onnxruntime, minimum):
        return (
            f"the network requires onnxruntime {minimum} or newer, and this node has "
            f"{capability.onnxruntime or 'unknown'}: upgrade p2pfleet to run untrusted jobs "
            "again"
        )
    return ""


def unwanted(choice: Choice, publisher: PeerId, subject: str, trusted: bool) -> str:
    """Why the owner does not want a job of this publisher and subject; empty if he does.

    A publisher who is denied is denied, whatever else holds; one who is allowed or ``trusted`` is
    no stranger, and a subject counts for strangers only.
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
    if missing - {CONTRIB_OPS, ALL_CONTRIB_OPS}:
        return "it needs a newer version of p2pfleet"
    if CONTRIB_OPS in missing:
        return "its model uses com.microsoft operators, and this node has contrib_ops = false"
    if missing:
        return "its model uses unreviewed com.microsoft operators, which need contrib_ops = true"
    return ""


def judge_requirement(
    requirement: Requirement, network: NetworkId, owner: PeerId | None, known: int | None
) -> Verdict:
    """Accept what a network's owner asks for, or why not.

    ``known`` is the sequence of the requirement that applies so far, if there is one.
    """
    if requirement.network != network:
        return Reject("the requirement belongs to another network")
    if owner is None or requirement.owner != owner:
        return Reject("somebody else than the network's owner asks for something")
    if known is not None and requirement.sequence <= known:
        return Ignore("the requirement is not newer than the one that applies")
    return ACCEPT
