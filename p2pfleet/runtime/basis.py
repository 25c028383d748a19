"""Summarize the evidence for a job's settled results (``protocol/audits.md``)."""

from __future__ import annotations

from typing import Any

from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.job import FixedQuorum, StopRule
from p2pfleet.core.rules import error_bound
from p2pfleet.core.rules.audit import block_units
from p2pfleet.core.rules.error_bound import CONFIDENCE
from p2pfleet.core.wire.messages import Manifest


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
    unaudited = error_bound.unaudited(tally, settled)
    block = block_units(manifest.trust.audit_ppm) if manifest.trust.audit_ppm else 1
    share = error_bound.wrong_share_max(tally, min(block, items or manifest.units), settled)
    return {
        "settled": settled,
        "executed": tally.executed,
        "checked": tally.checked,
        "wrong": tally.wrong,
        "near": tally.near,
        "findings": tally.findings,
        "skipped": tally.skipped,
        "ratchet": tally.ratchet,
        "covered": tally.covered,
        "unaudited": unaudited,
        "wrong_share_max": share,
        "confidence": None if share is None else CONFIDENCE,
        "sentence": _sentence(manifest.stop, tally, settled, unaudited, share),
    }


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
