"""Compare the terms of a new task with those under which earlier results were checked."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import combinations
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from p2pfleet.core.model.ids import sha256
from p2pfleet.core.rules import audit
from p2pfleet.core.rules.terms import ASSUME_FAULTY, QUORUM, TASK_CONFIDENCE, TASK_FAULTY
from p2pfleet.jobs.request import TERMS, TRUSTED, SubmitRequest

SCHEDULE: Final = ("priority", "expires_h")
DESCRIPTION: Final = ("name", "purpose", "subject", "licence")
"""Neither these nor the schedule can change a result, so a task stays the same when they change."""
CHECKS: Final = (
    "quorum", "confidence", "assume_faulty", "replicas_max", "weighted", "audit", "max_wrong",
    "ringers", "strict", "model_class", "volunteers", "key_delegate", "deadline",
)  # fmt: skip
"""The terms that a task must impose on rows whose first job was another task's."""


_HASHED: Final = {*TERMS, "name", "tolerances", "gpu"} - {
    "own_cores",
    "resume",
    "tolerance",
    "window_s",
}
_FREE: Final = (*SCHEDULE, *DESCRIPTION)


def terms_hash(request: SubmitRequest) -> str:
    """Hash the terms that must be equal for a client to continue a task's unfinished jobs."""
    usual, checks = SubmitRequest(), _checks(request).items()
    return _hash(request, {name: one for name, one in checks if one != getattr(usual, name)})


def hashes_before_0_7(request: SubmitRequest, earlier: Mapping[str, Any]) -> Iterator[str]:
    """Yield the hashes that a task may have stored with the ``earlier`` schedule and description.

    They included a term with its default value only if the user had typed it.
    """
    usual = SubmitRequest()
    either = [name for name in _FREE if earlier[name] == getattr(usual, name)]
    for count in range(len(either) + 1):
        for typed in combinations(either, count):
            free = {name: earlier[name] for name in _FREE if name in typed or name not in either}
            yield _hash(request, _checks(request) | free)


def _checks(request: SubmitRequest) -> dict[str, Any]:
    return {name: one for name, one in request.params().items() if name in _HASHED - {*_FREE}}


def _hash(request: SubmitRequest, terms: dict[str, Any]) -> str:
    return sha256(msgspec.json.encode(terms | {"exact": request.exact}, order="sorted")).hex()


def kept_terms(request: SubmitRequest) -> dict[str, Any]:
    """Return the terms that a task's record keeps, for the parts that the node publishes itself."""
    names = *SCHEDULE, *DESCRIPTION, *CHECKS, "batch", "own_cores"
    return {name: getattr(request, name) for name in names}


def weaker_term(earlier: SubmitRequest, rows: int, audit_ppm: int, asked: SubmitRequest) -> str:
    """Name a term of ``asked`` that a job's results do not meet; empty if they meet all.

    The job of ``rows`` was published as ``earlier``, and audited at ``audit_ppm``. ``max_wrong``
    depends on the whole table, so the lookup checks it; likewise :func:`votes_needed`.
    """
    votes = QUORUM if earlier.confidence else earlier.least_votes  # with ``votes_needed``
    trusted = {"quorum": None, "confidence": TASK_CONFIDENCE, "assume_faulty": TASK_FAULTY}
    if earlier.quorum == TRUSTED:
        earlier = replace(earlier, **trusted)
    if earlier.confidence and asked.quorum == TRUSTED:
        asked = replace(asked, **trusted)
    faulty = [one.assume_faulty or ASSUME_FAULTY for one in (earlier, asked)]
    if asked.audit is not None:
        audited = audit_ppm >= round(asked.audit * audit.MILLION)
    else:  # the default rate falls as a job grows
        usual = earlier.audit is None and earlier.max_wrong is None
        audited = usual or audit_ppm >= audit.default_ppm(rows)
    met = {
        "quorum": votes >= asked.least_votes,
        "confidence": (earlier.confidence or 0) >= (asked.confidence or 0),
        "assume_faulty": asked.confidence is None or faulty[0] >= faulty[1],
        "model_class": asked.confidence is None or earlier.model_class == asked.model_class,
        "exact": earlier.exact or not asked.exact,
        "tolerance": earlier.exact or earlier.tolerances == asked.tolerances,
        "audit": audited or asked.max_wrong is not None,
        "ringers": (earlier.ringers or 0) >= (asked.ringers or 0),
        "strict": earlier.strict or not asked.strict,
        "private": earlier.private == asked.private,
        "volunteers": not asked.volunteers
        or {*asked.volunteers} >= {*(earlier.volunteers or [""])},
    }
    return next((name for name, holds in met.items() if not holds), "")


def weaker_own_term(earlier: SubmitRequest, asked: SubmitRequest) -> str:
    """Like :func:`weaker_term`, for results of this machine, which need no votes or audits."""
    met = {
        "exact": earlier.exact or not asked.exact,
        "strict": earlier.strict or not asked.strict,
        "private": not (earlier.private or asked.private),
    }
    return next((name for name, holds in met.items() if not holds), "")


def votes_needed(earlier: SubmitRequest, asked: SubmitRequest) -> int:
    """Return the votes that each reused result must have, unless the publisher executed it."""
    if asked.confidence or asked.quorum == TRUSTED:
        return 1
    return 1 if earlier.accepts_own and asked.quorum is None else min(QUORUM, asked.least_votes)
