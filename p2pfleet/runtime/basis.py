"""Summarize the evidence for a job's settled results (``protocol/audits.md``)."""

from __future__ import annotations

import math
from bisect import bisect_left
from decimal import ROUND_CEILING, Context, Decimal
from typing import Any

from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.job import FixedQuorum, StopRule
from p2pfleet.core.rules.audit import block_units
from p2pfleet.core.wire.messages import Manifest

CONFIDENCE = 0.95
# A cheat sees each finding and may stop at any count, so the 5 % risk is split over all counts.
RISK_WITHOUT_FINDING = 0.049
RISK_WITH_FINDINGS = 0.001


def basis_view(
    manifest: Manifest, tally: AuditTally, settled: int, items: int | None = None
) -> dict[str, Any]:
    """Describe what ``settled`` results of a job rest on.

    In a batched job, ``settled`` counts the items that have an output and ``items`` all of them.

    Returns:
        The counts of ``tally``; ``unaudited``, the settled units that neither an execution nor a
        sample covers; ``wrong_share_max``, a bound on the share of wrong settled results that
        holds with ``confidence`` whatever the volunteers do (``None`` if the sample is too small
        to give one); and ``sentence``, the same for people.
    """
    unaudited = max(0, settled - tally.executed - tally.covered)
    share: float | None = None
    if settled and tally.executed >= settled:
        share = 0.0
    elif tally.covered:
        block = min(block_units(manifest.trust.audit_ppm), items or manifest.units)
        limit = _unfound_limit(block, tally.findings, tally.covered)
        if limit <= tally.covered:
            exact = Context(2, ROUND_CEILING).divide(Decimal(limit + unaudited), Decimal(settled))
            share = float(exact)
    return {
        "settled": settled,
        "executed": tally.executed,
        "checked": tally.checked,
        "wrong": tally.wrong,
        "near": tally.near,
        "findings": tally.findings,
        "covered": tally.covered,
        "unaudited": unaudited,
        "wrong_share_max": share,
        "confidence": None if share is None else CONFIDENCE,
        "sentence": _sentence(manifest.stop, tally, settled, unaudited, share),
    }


def _unfound_limit(block: int, findings: int, most: int) -> int:
    """Return the smallest number of wrong results that is unlikely to have escaped the sample.

    Each wrong result is drawn with probability 1 / ``block`` at least. Above ``most``: none.
    """
    if block == 1:
        return 1
    risk = RISK_WITH_FINDINGS / (findings * (findings + 1)) if findings else RISK_WITHOUT_FINDING
    drawn, missed = math.log(1 / block), math.log1p(-1 / block)

    def unlikely(unfound: int) -> bool:
        total = unfound + findings
        terms = (
            math.lgamma(total + 1) - math.lgamma(hits + 1) - math.lgamma(total - hits + 1)
            + hits * drawn + (total - hits) * missed
            for hits in range(findings + 1)
        )  # fmt: skip
        return sum(map(math.exp, terms)) <= risk

    return bisect_left(range(most + 1), True, key=unlikely)


def _sentence(
    stop: StopRule, tally: AuditTally, settled: int, unaudited: int, share: float | None
) -> str:
    if not settled:
        return "no result is settled yet"
    if not tally.executed:
        return f"no audit is recorded: the results rest on {_votes(stop)}"
    found = f"{tally.wrong:,} wrong and replaced" if tally.wrong else "none wrong"
    if tally.wrong and tally.checked:  # a refuted batch counts once
        found = f"at least {found}"
    if tally.near:
        found += f", {tally.near:,} different only as processors may differ"
    text = f"{tally.executed:,} of {settled:,} units re-executed here, {found}"
    if share == 0:
        return f"{text}: every result is the publisher's own or was checked against it"
    if share is None:
        return f"{text}: too few to bound the error, so the others rest on {_votes(stop)}"
    text += f": under {100 * share:g} % are wrong, with {100 * CONFIDENCE:g} % confidence"
    if unaudited:
        text += f"; that includes {unaudited:,} units that rest on {_votes(stop)}"
    return text


def _votes(stop: StopRule) -> str:
    if not isinstance(stop, FixedQuorum):
        return f"the assumption that at most {stop.faulty_ppm / 10_000:g} % of votes are faulty"
    if stop.quorum == 1:
        return "the word of one stranger alone"
    return f"a quorum of {stop.quorum} strangers alone"
