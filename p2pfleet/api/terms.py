"""Job terms: the options of ``p2pfleet submit`` as validated keyword arguments."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.submit.keywords import request_from


class Terms(TypedDict, total=False):
    """Keyword options for a job. All are optional; ``p2pfleet submit --help`` lists the defaults.

    Attributes:
        quorum: Volunteers that must agree on a unit (default 2). Excludes ``confidence``. 1 gives
            the same error bound for about half the work, but lets errors through up to that bound.
        confidence: Required probability that a result is right, from 0.5 to below 1.
        assume_faulty: With ``confidence``, the assumed share of faulty volunteers (default 0.1).
        replicas_max: Executions after which a unit without agreement fails.
        exact: Compare outputs byte for byte. By default floats are compared within a tolerance.
        tolerance: ``{"output": (absolute, relative)}`` sets tolerances by output. ``True`` is the
            default; ``False`` means ``exact=True``.
        audit: Share of units that the publisher re-executes before results settle (default 10 % of
            a small job, falling to about the square root of a large one). With 0 there is no error
            bound, and volunteers of every numeric class take part.
        max_wrong: Instead of ``audit``, the largest error bound to accept, such as ``0.001`` or
            ``"0.1%"``. It takes about ``4.3 / max_wrong`` audits for each job.
        ringers: Number of units executed here in advance, as hidden tests of volunteers.
        model_class: Category of work under which volunteers' reputation is recorded.
        memory_mb: Memory limit per unit, in MiB (default: fitted from a trial run, at least 512).
        cpu_s: CPU time limit per unit, in seconds (default: fitted, at least 60).
        output_mb: Output size limit per unit, in MiB (default: fitted, at least 64).
        lease_s: Seconds for which a volunteer may hold a unit (default: fitted, at least 30).
        window_s: Seconds that a volunteer waits for other commitments before revealing.
        shards: Number of shards that the units are divided into.
        batch: Number of units that are scheduled and sent together (default: up to 2 s of work).
            1 turns batches off.
        expires_h: Hours after which volunteers may drop the job.
        priority: ``"low"``, ``"normal"`` or ``"high"``, relative to your other jobs.
        deadline: When computing stops, such as ``"6h"`` or ``"2027-03-01T18:00"``.
        budget: Maximum number of executions for the whole job.
        strict: Refuse a job that would otherwise be published with a warning.
        purpose: One line that tells volunteers what the job is for.
        subject: Subject area, shown to volunteers.
        licence: SPDX licence expression, shown to volunteers.
        private: Encrypt inputs and outputs; a volunteer can read only the units that it runs.
        volunteers: With ``private``, the peer ids that may run units.
        key_delegate: With ``private``, the peer id of a volunteer that issues keys while the
            publisher is offline. It can read all of the job's data.
        resume: In ``publish``, continue an identical unfinished job instead of starting a new one.
    """

    quorum: int
    confidence: float
    assume_faulty: float
    replicas_max: int
    exact: bool
    tolerance: bool | Mapping[str, tuple[float, float]]
    audit: float
    max_wrong: float | str
    ringers: int
    model_class: str
    memory_mb: int
    cpu_s: float
    output_mb: int
    lease_s: float
    window_s: float
    shards: int
    batch: int
    expires_h: float
    priority: str
    deadline: str
    budget: int
    strict: bool
    purpose: str
    subject: str
    licence: str
    private: bool
    volunteers: Sequence[str]
    key_delegate: str
    resume: bool


WORDS = frozenset(Terms.__annotations__)
_OPTION = re.compile(r"--([a-z]+(?:-[a-z]+)*)")
_AUDIT_VALUE = re.compile(r"--audit (?=[0-9])")
_ARGUMENTS = {
    "window": "window_s", "split": "split", "unit-seconds": "unit_seconds", "name": "name",
    "data-dir": "data_dir", "columns": "columns", "column": "column", "top": "top",
    "max-tokens": "max_tokens", "pooling": "pooling", "prefix": "prefix", "raw": "raw=True",
    "temperature": "temperature", "top-p": "top_p", "seed": "seed", "system": "system",
}  # fmt: skip


def checked_terms(terms: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of ``terms``. Raises :class:`P2pfleetError` if they are invalid."""
    request_from(terms)
    return dict(terms)


class UnitFailed(P2pfleetError):
    """A unit has no result because volunteers could not run it or did not agree."""


def in_python(error: P2pfleetError) -> P2pfleetError:
    """The same error for somebody who writes Python: options are arguments here.

    A new exception, so that its traceback begins where the program called us.
    """
    kind = UnitFailed if isinstance(error, UnitFailed) else P2pfleetError
    return kind(for_python(error.message), for_python(error.advice), error.code)


def for_python(text: str) -> str:
    """Name the command line's options in ``text`` as keyword arguments."""

    def argument(match: re.Match[str]) -> str:
        word = match[1].replace("-", "_")
        return word if word in WORDS else _ARGUMENTS.get(match[1], match[0])

    return _OPTION.sub(argument, _AUDIT_VALUE.sub("audit=", text))
