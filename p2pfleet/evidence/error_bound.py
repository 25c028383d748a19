"""The error bound of a set of results, which may come from several jobs or from part of one."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from decimal import ROUND_CEILING, Context, Decimal
from itertools import accumulate
from typing import Any, NamedTuple, cast

from msgspec.structs import asdict, replace

from p2pfleet.core.model.audit import COUNTS, AuditTally, SamplingHistory
from p2pfleet.core.model.bound_words import ROW_WORD, sentence_of
from p2pfleet.core.rules.error_bound import CONFIDENCE, escaped_limit
from p2pfleet.evidence.basis import tally_of
from p2pfleet.ports.replies.jobs import BasisView, JobView
from p2pfleet.publishing.records.usage import Uses, most_rows
from p2pfleet.runtime.basis import bound_text, caveats_text, executed_text


@dataclass(frozen=True, slots=True)
class ErrorBound:
    """How many of some results can be wrong, judging by the publisher's own audits.

    A result is a row of a task or a table (a text, a picture, a prompt), or else a unit: an item of
    ``map``, or a piece of a job's arrays. Failed ones are left out. ``str()`` gives the sentence.

    Attributes:
        wrong_share_max: The share of wrong results is at most this, from 0 to 1, whatever the
            volunteers do. ``None`` if the audits give no bound.
        confidence: The probability that the bound holds for all these results together: 0.95, or
            ``None`` without a bound.
        units: Units with a result. A unit of a task holds one row or several.
        unchecked: Those of them that no audit covers. The bound counts them as wrong.
        jobs: The number of jobs that computed them.
        executed: Units of these jobs that the publisher executed, whole.
        wrong: Results of these jobs that it found wrong and replaced.
        sentence: All this for people. Its wording may change.
        rows: Rows with a result; ``None`` if the bound counts units.
        own: Those of ``executed`` that it computed in place of volunteers, without votes.
    """

    wrong_share_max: float | None
    confidence: float | None
    units: int
    unchecked: int
    jobs: int
    executed: int
    wrong: int
    sentence: str
    rows: int | None = None
    own: int = 0

    def __str__(self) -> str:
        return self.sentence


class JobPart(NamedTuple):
    """Some results of one job. ``basis`` is the job's, from after they settled, if it is known.

    ``settled`` and ``unsettled`` count items, and ``rows`` has the rows of both, if they are known.
    """

    basis: BasisView | None
    settled: int
    unsettled: int = 0
    rows: tuple[int, int] | None = None

    @classmethod
    def of(cls, view: JobView) -> JobPart:
        """Return all settled results of the job that ``view`` describes."""
        rows = view["basis"] and view["basis"]["rows"]
        return cls(view["basis"], view["settled"], 0, (rows["settled"], 0) if rows else None)

    def in_rows(self) -> JobPart | None:
        """Return the same part with all its counts in rows, if they are known."""
        basis = self.basis
        if self.rows is None or basis is None or not basis["rows"]:
            return None
        counts = {**asdict(tally_of(basis).in_rows()), **basis["rows"], "rows": None}
        del counts["history"]
        return JobPart(cast("BasisView", {**basis, **counts}), *self.rows)

    @property
    def unchecked(self) -> int:
        """How many of its results may be outside the sample."""
        if self.basis is None:
            return self.settled + self.unsettled
        late = max(0, self.settled - self.basis["settled"])
        return min(self.settled, self.basis["unaudited"] + late) + self.unsettled


def error_bound_of(parts: Sequence[JobPart], noun: str = "unit") -> ErrorBound:
    """Return the bound for the results of ``parts`` together.

    Args:
        parts: Each of another job, in the order in which the jobs were sampled.
        noun: What the sentence calls an item, unless it counts rows.
    """
    return _bound(parts, noun)[0]


def _bound(
    parts: Sequence[JobPart], noun: str = "unit", jobs: bool = True
) -> tuple[ErrorBound, str]:
    """Return the bound and the template of its sentence, which may count the ``jobs``."""
    by_row = [found for part in parts if (found := part.in_rows()) is not None]
    has_rows = bool(parts) and len(by_row) == len(parts)
    counted = by_row if has_rows else parts
    results = sum(part.settled + part.unsettled for part in counted)
    first = counted[0].basis if len(counted) == 1 else None
    covers_all = first and not first["rows"] and results == counted[0].settled == first["settled"]
    whole = first if covers_all else None
    share = whole["wrong_share_max"] if whole else _share(counted, results)
    if whole and (has_rows or noun == "unit"):
        template = whole["template"]
    else:
        template = _template(counted, results, share, ROW_WORD if has_rows else noun, jobs)
    if share is not None and share >= 1:
        share = None
    tally = _pooled(parts)
    bound = ErrorBound(
        wrong_share_max=share,
        confidence=None if share is None else CONFIDENCE,
        units=sum(part.settled + part.unsettled for part in parts),
        unchecked=sum(part.unchecked for part in parts),
        jobs=len(parts),
        executed=tally.executed,
        wrong=tally.wrong,
        sentence=sentence_of(template, _token_gap(parts)),
        rows=results if has_rows else None,
        own=tally.own,
    )
    return bound, template


def _token_gap(parts: Sequence[JobPart]) -> float:
    return max((part.basis["token_gap"] for part in parts if part.basis), default=0.0)


def joint_basis(bases: Sequence[BasisView | None]) -> BasisView | None:
    """Return the basis of all settled results of several parts or retries, given that of each."""
    known = [basis for basis in bases if basis is not None]
    used = [one for one in known if one["settled"] or one["findings"] or one["skipped"]]
    if len(used) < 2:
        return next(iter(used or known), None)
    rows = [one["rows"] for one in used]
    bound, template = _bound(
        [
            JobPart(one, one["settled"], 0, (counts["settled"], 0) if counts else None)
            for one, counts in zip(used, rows, strict=True)
        ],
        jobs=False,  # the user has one
    )
    blocks = (one["block"] for one in used if one["covered"])
    history = _history([tally_of(one) for one in used])
    joint = {
        **_sums(used),
        "history": None if history is None else asdict(history),
        "block": max(blocks, default=used[-1]["block"]),
        "level": used[-1]["level"],
        "ratchet": 0,
        "wrong_share_max": bound.wrong_share_max,
        "confidence": bound.confidence,
        "token_gap": max(one["token_gap"] for one in used),
        "rows": _sums(rows) if all(rows) else None,
        "sentence": bound.sentence,
        "template": template,
    }
    return cast("BasisView", joint)


def used_basis(
    jobs: Sequence[tuple[BasisView | None, Uses]], repeats: Mapping[int, int]
) -> BasisView | None:
    """Return the basis of a table that has only some results of its jobs, or some in several rows.

    The bound assumes that the table has all wrong results, and that they are the most repeated.
    The other counts, apart from ``settled``, stay those of the whole jobs.

    Args:
        jobs: Each job's basis, and the uses of its settled items.
        repeats: As in ``Usage``.
    """
    parts = [
        JobPart(basis, int((uses[:, 0] > 0).sum()), 0, (int(uses[:, 1].sum()), 0))
        for basis, uses in jobs
        if uses.any()
    ]
    joint = joint_basis([part.basis for part in parts] or [jobs[0][0]])
    if joint is None:
        return None
    (bound, text), rows = _bound(parts), sum(int(uses[:, 0].sum()) for _, uses in jobs)
    share = bound.wrong_share_max
    if bound.rows is not None:
        counted = [part.in_rows() or part for part in parts]
        tally = _pooled(counted)
        total = f"{rows:,} {ROW_WORD}s"
        if share and rows > bound.rows:
            share = _rounded(min(rows, most_rows(most_wrong(counted), repeats)), rows)
            worst = f"under {100 * share:g} %" if share < 1 else "any share"
            text += f"; equal {ROW_WORD}s share a result, so that is {worst} of all {total}"
            share = share if share < 1 else None
        elif share == 0 and tally.own == tally.executed:
            text = f"{rows:,} of {total} computed $here: every result is the publisher's own"
            text += caveats_text(tally, joint["token_gap"], ROW_WORD)
    in_rows = joint["rows"] and {**joint["rows"], "settled": rows, "items": bound.units}
    return {
        **joint, "settled": bound.units, "unaudited": bound.unchecked, "rows": in_rows,
        "wrong_share_max": share, "confidence": None if share is None else CONFIDENCE,
        "sentence": sentence_of(text, joint["token_gap"]), "template": text,
    }  # fmt: skip


def _sums(counts: Sequence[Any]) -> dict[str, int]:
    names = [name for name in counts[0] if all(type(one.get(name)) is int for one in counts)]
    return {name: sum(one[name] for one in counts) for name in names}


def _pooled(parts: Sequence[JobPart]) -> AuditTally:
    """Return the tally of all jobs as one sample.

    It has a ratchet if each job has one, and took over the rate that earlier findings had raised.
    """
    bases = [part.basis for part in parts if part.basis is not None]
    tallies = [tally_of(basis) for basis in bases]
    found = accumulate(tally.findings for tally in tallies)
    ratchet = all(
        tally.ratchet and (at == 0 or tally.level >= findings or basis["block"] >> tally.level <= 1)
        for at, (basis, tally, findings) in enumerate(zip(bases, tallies, found, strict=True))
    )
    sums: dict[str, Any] = {name: sum(getattr(one, name) for one in tallies) for name in COUNTS}
    return replace(AuditTally(**sums), ratchet=int(ratchet), history=_history(tallies))


def _history(tallies: Sequence[AuditTally]) -> SamplingHistory | None:
    """Return the joint history of some jobs, unless one with a sample has none."""
    histories = [one.history for one in tallies if one.covered or one.findings]
    known = [one for one in histories if one is not None]
    return SamplingHistory.merged(known) if known and known == histories else None


def _share(parts: Sequence[JobPart], results: int) -> float | None:
    return _rounded(min(results, most_wrong(parts)), results) if results else None


def _rounded(wrong: int, results: int) -> float:
    return float(Context(2, ROUND_CEILING).divide(Decimal(wrong), results))


def most_wrong(parts: Sequence[JobPart]) -> int:
    """Bound the number of wrong results. All that the jobs' samples missed may be in these parts.

    Every result was drawn at the lowest of the jobs' rates or more, so one limit holds for all.
    """
    unchecked = sum(part.unchecked for part in parts)
    tally = _pooled(parts)
    blocks = (part.basis["block"] for part in parts if part.basis and part.basis["covered"])
    return min(escaped_limit(tally, max(blocks, default=1)), tally.covered) + unchecked


def _template(
    parts: Sequence[JobPart], results: int, share: float | None, noun: str, count_jobs: bool
) -> str:
    if not results:
        return "no result is settled yet"
    bases, tally = [part.basis for part in parts if part.basis is not None], _pooled(parts)
    settled, jobs = sum(basis["settled"] for basis in bases), len(parts)
    counted = f"{noun}s in {jobs:,} jobs" if jobs > 1 and count_jobs else f"{noun}s"
    text = executed_text(tally, settled, counted) + ": "
    if not bases:
        text = "no audit is recorded, so nothing bounds the error"
    elif share == 0:
        text += "every result is the publisher's own or was checked against it"
    elif share is None or share >= 1:
        text += f"too few to bound the error of $these {results:,} results"
    else:
        text += f"of $these {results:,} results, " if results != settled or tally.own else ""
        text += bound_text(share, sum(part.unchecked for part in parts), noun)
    return text + caveats_text(tally, _token_gap(parts), noun)
