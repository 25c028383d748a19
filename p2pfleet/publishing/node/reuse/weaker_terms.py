"""Compare the terms of a new task with those under which earlier results were checked."""

from msgspec.structs import replace

from p2pfleet.core.rules import audit
from p2pfleet.core.rules.terms import ASSUME_FAULTY, QUORUM, TASK_CONFIDENCE, TASK_FAULTY
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.term_groups import TRUSTED, Checking, Privacy


def weaker_term(earlier: SubmitRequest, rows: int, audit_ppm: int, asked: SubmitRequest) -> str:
    """Name a term of ``asked`` that a job's results do not meet; empty if they meet all.

    The job of ``rows`` was published as ``earlier``, and audited at ``audit_ppm``. ``max_wrong``
    depends on the whole table, so the lookup checks it; likewise :func:`votes_needed`.
    """
    met = _checks_met(earlier.checking, rows, audit_ppm, asked.checking)
    return _first_unmet(met | _privacy_met(earlier.privacy, asked.privacy))


def weaker_own_term(earlier: SubmitRequest, asked: SubmitRequest) -> str:
    """Like :func:`weaker_term`, for results of this machine, which need no votes or audits."""
    met = {
        "exact": earlier.checking.exact or not asked.checking.exact,
        "strict": earlier.checking.strict or not asked.checking.strict,
        "private": not (earlier.privacy.private or asked.privacy.private),
    }
    return _first_unmet(met)


def votes_needed(earlier: Checking, asked: Checking) -> int:
    """Return the votes that each reused result must have, unless the publisher executed it."""
    if asked.confidence or asked.quorum == TRUSTED:
        return 1
    return 1 if earlier.accepts_own and asked.quorum is None else min(QUORUM, asked.least_votes)


def _checks_met(earlier: Checking, rows: int, audit_ppm: int, asked: Checking) -> dict[str, bool]:
    votes = QUORUM if earlier.confidence else earlier.least_votes  # with ``votes_needed``
    earlier = _as_confidence(earlier)
    if earlier.confidence:
        asked = _as_confidence(asked)
    faulty = [one.assume_faulty or ASSUME_FAULTY for one in (earlier, asked)]
    return {
        "quorum": votes >= asked.least_votes,
        "confidence": (earlier.confidence or 0) >= (asked.confidence or 0),
        "assume_faulty": asked.confidence is None or faulty[0] >= faulty[1],
        "model_class": asked.confidence is None or earlier.model_class == asked.model_class,
        "exact": earlier.exact or not asked.exact,
        "tolerance": earlier.exact or earlier.tolerances == asked.tolerances,
        "audit": asked.max_wrong is not None or _is_audited(earlier, rows, audit_ppm, asked),
        "ringers": (earlier.ringers or 0) >= (asked.ringers or 0),
        "strict": earlier.strict or not asked.strict,
    }


def _as_confidence(checking: Checking) -> Checking:
    """Write the rule ``TRUSTED`` as the confidence that it stands for."""
    if checking.quorum != TRUSTED:
        return checking
    return replace(checking, quorum=None, confidence=TASK_CONFIDENCE, assume_faulty=TASK_FAULTY)


def _is_audited(earlier: Checking, rows: int, audit_ppm: int, asked: Checking) -> bool:
    if asked.audit is not None:
        return audit_ppm >= round(asked.audit * audit.MILLION)
    had_default = earlier.audit is None and earlier.max_wrong is None
    return had_default or audit_ppm >= audit.default_ppm(rows)  # that rate falls as a job grows


def _privacy_met(earlier: Privacy, asked: Privacy) -> dict[str, bool]:
    were_named = bool(earlier.volunteers) and {*earlier.volunteers} <= {*asked.volunteers}
    return {
        "private": earlier.private == asked.private,
        "volunteers": were_named or not asked.volunteers,
    }


def _first_unmet(met: dict[str, bool]) -> str:
    return next((name for name, holds in met.items() if not holds), "")
