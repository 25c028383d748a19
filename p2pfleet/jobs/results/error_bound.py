"""The error bound of a set of results, which may come from several jobs or from part of one."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from decimal import ROUND_CEILING, Context, Decimal
from typing import Any, NamedTuple

from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.rules.error_bound import CONFIDENCE, risk_at, unfound_limit
from p2pfleet.jobs.results.basis import tally_of
from p2pfleet.runtime.basis import bound_text, caveats_text, findings_text


@dataclass(frozen=True, slots=True)
class ErrorBound:
    """How many of some results can be wrong, judging by the publisher's own audits.

    It counts units: a batch of ``map``, a prompt of ``generate``, or a group of texts or pictures
    of ``embed`` and ``classify``. Failed units are left out. ``str()`` gives the sentence.

    Attributes:
        wrong_share_max: The share of wrong results is at most this, from 0 to 1, whatever the
            volunteers do. ``None`` if the audits give no bound.
        confidence: The probability that the bound holds for all these results together: 0.95, or
            ``None`` without a bound.
        units: Units with a result.
        unchecked: Those of them that no audit covers. The bound counts them as wrong.
        jobs: The number of jobs that computed them.
        executed: Units of these jobs that the publisher executed again.
        wrong: Results of these jobs that it found wrong and replaced.
        sentence: All this for people. Its wording may change.
    """

    wrong_share_max: float | None
    confidence: float | None
    units: int
    unchecked: int
    jobs: int
    executed: int
    wrong: int
    sentence: str

    def __str__(self) -> str:
        return self.sentence


class JobPart(NamedTuple):
    """Some results of one job. ``basis`` is the job's, from after they settled, if it is known."""

    basis: Mapping[str, Any] | None
    settled: int
    unsettled: int = 0

    @classmethod
    def of(cls, view: Mapping[str, Any]) -> JobPart:
        """Return all settled results of the job that ``view`` describes."""
        return cls(view.get("basis"), view["settled"])


def error_bound_of(parts: Sequence[JobPart]) -> ErrorBound:
    """Return the bound for the results of ``parts`` together, each of another job."""
    units = sum(part.settled + part.unsettled for part in parts)
    bases = [part.basis for part in parts if part.basis is not None]
    tallies = [tally_of(basis) for basis in bases]
    tally = AuditTally(
        **{
            name: sum(getattr(one, name) for one in tallies)
            for name in AuditTally.__struct_fields__
        }
    )
    risks = [_risk(part, len(parts)) for part in parts]
    unchecked = sum(count for _, count in risks)
    if len(parts) == len(bases) == 1 and units == parts[0].settled == bases[0]["settled"]:
        share, sentence = bases[0]["wrong_share_max"], bases[0]["sentence"]
    else:
        most = Decimal(sum(limit for limit, _ in risks) + unchecked)
        share = float(Context(2, ROUND_CEILING).divide(most, units)) if units else None
        sentence = _sentence(bases, tally, len(parts), units, share, unchecked)
    if share is not None and share >= 1:
        share = None
    confidence = None if share is None else CONFIDENCE
    return ErrorBound(
        share, confidence, units, unchecked, len(parts), tally.executed, tally.wrong, sentence
    )


def _risk(part: JobPart, jobs: int) -> tuple[int, int]:
    """Return how many of a part's results can be wrong in spite of the sample, and the unchecked.

    All wrong results of the job may be in this part.
    """
    basis = part.basis
    if basis is None:
        return 0, part.settled + part.unsettled
    late = max(0, part.settled - basis["settled"])
    unchecked = min(part.settled, basis["unaudited"] + late)
    return min(_unfound(basis, jobs), part.settled - unchecked), unchecked + part.unsettled


def _unfound(basis: Mapping[str, Any], jobs: int) -> int:
    """Return a limit on the wrong results that a job's sample missed.

    Each of the ``jobs`` gets an equal share of the 5 % risk, so that all limits hold together.
    """
    tally, share = tally_of(basis), basis["wrong_share_max"]
    if share is None:
        return tally.covered
    if jobs == 1:
        limit = math.floor(Decimal(str(share)) * basis["settled"]) - basis["unaudited"]
    else:
        misses = tally.findings + tally.skipped
        limit = unfound_limit(basis["block"], misses, risk_at(misses) / jobs, tally.covered)
    return int(min(limit, tally.covered))


def _sentence(
    bases: Sequence[Mapping[str, Any]],
    tally: AuditTally,
    jobs: int,
    units: int,
    share: float | None,
    unchecked: int,
) -> str:
    if not units:
        return "no result is settled yet"
    settled = sum(basis["settled"] for basis in bases)
    text = f"{tally.executed:,} of {settled:,} units{f' in {jobs:,} jobs' * (jobs > 1)}"
    text += f" re-executed here{findings_text(tally)}: "
    if not bases:
        text = "no audit is recorded, so nothing bounds the error"
    elif share == 0:
        text += "every result is the publisher's own or was checked against it"
    elif share is None or share >= 1:
        text += f"too few to bound the error of these {units:,} results"
    else:
        text += f"of these {units:,} results, " * (units != settled) + bound_text(share, unchecked)
    token_gap = max((basis.get("token_gap", 0.0) for basis in bases), default=0.0)
    return text + caveats_text(tally, token_gap)
