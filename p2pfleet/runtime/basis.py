"""Summarize the evidence for a job's settled results (``protocol/audits.md``)."""

from msgspec.structs import asdict, replace

from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.bound_words import ROW_WORD, sentence_of
from p2pfleet.core.model.job import FixedQuorum, QuorumOrOwn, StopRule
from p2pfleet.core.rules import error_bound
from p2pfleet.core.rules.audit import block_units
from p2pfleet.core.rules.error_bound import CONFIDENCE
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.replies.jobs import BasisView


def basis_view(
    manifest: Manifest,
    tally: AuditTally,
    settled: int,
    items: int | None = None,
    token_gap: float = 0.0,
) -> BasisView:
    """Describe what ``settled`` results of a job rest on.

    In a batched job, ``settled`` counts the items that have an output and ``items`` all of them.
    In a generation job, ``token_gap`` is the gap in logits that the publisher accepts.
    """
    if tally.rows is not None and tally.rows.items != settled:
        # Without the counts in rows, a verifier accepts only executions that certificates show.
        executed, covered = tally.executed - tally.checked, tally.covered + tally.checked
        tally = replace(tally, executed=executed, covered=covered, checked=0, rows=None)
    rows = tally.rows
    counted, results = (tally, settled) if rows is None else (tally.in_rows(), rows.settled)
    block = block_units(manifest.trust.audit_ppm) if manifest.trust.audit_ppm else 1
    block = min(block, (items or manifest.units) if rows is None else rows.total)
    share = error_bound.wrong_share_max(counted, block, results)
    unchecked = error_bound.unaudited(counted, results)
    noun = "unit" if rows is None else ROW_WORD
    template = _template(manifest.stop, counted, results, share, token_gap, noun)
    return {
        "settled": settled,
        "executed": tally.executed,
        "own": tally.own,
        "checked": tally.checked,
        "wrong": tally.wrong,
        "near": tally.near,
        "findings": tally.findings,
        "skipped": tally.skipped,
        "ratchet": tally.ratchet,
        "level": tally.level,
        "one_gateway": tally.one_gateway,
        "one_block": tally.one_block,
        "covered": tally.covered,
        "unaudited": error_bound.unaudited(tally, settled),
        "block": block,
        "history": None if tally.history is None else asdict(tally.history),
        "wrong_share_max": share,
        "confidence": None if share is None else CONFIDENCE,
        "token_gap": token_gap,
        "rows": None if rows is None else {**asdict(rows), "unaudited": unchecked},
        "sentence": sentence_of(template, token_gap),
        "template": template,
    }


def _template(
    stop: StopRule,
    tally: AuditTally,
    settled: int,
    share: float | None,
    token_gap: float,
    noun: str,
) -> str:
    if not settled:
        return "no result is settled yet"
    if share is None and not (tally.executed or tally.wrong or tally.skipped or tally.near):
        return f"no audit is recorded: the results rest on {_votes(stop)}"
    text = executed_text(tally, settled, f"{noun}s")
    if tally.own >= settled:
        text += ": every result is the publisher's own"
    elif share == 0:
        text += ": every result is the publisher's own or was checked against it"
    elif share is None or share >= 1:
        rest = "the others" if tally.executed else "the results"
        text += f": too few to bound the error, so {rest} rest on {_votes(stop)}"
    else:
        text += ": of all, " if tally.own else ": "
        text += f"{bound_text(share, error_bound.unaudited(tally, settled), noun)}"
    return text + caveats_text(tally, token_gap, noun)


def executed_text(tally: AuditTally, settled: int, nouns: str) -> str:
    """Say who computed the ``settled`` results, and what the publisher's audits found."""
    if not tally.own:
        return f"{tally.executed:,} of {settled:,} {nouns} re-executed $here{findings_text(tally)}"
    text = f"{tally.own:,} of {settled:,} {nouns} computed $here"
    audits = replace(tally, executed=tally.executed - tally.own)
    if tally.own < settled:
        text += f" and {settled - tally.own:,} by volunteers"
        text += f"; {audits.executed:,} of theirs re-executed $here"
    return text + findings_text(audits)


def findings_text(tally: AuditTally) -> str:
    """Say what the publisher's executions found. Each clause begins with a comma."""
    text = ""
    if tally.wrong:
        # A refuted batch counts once, and adds no executed item.
        least = "at least " if tally.checked or tally.wrong > tally.executed else ""
        text += f", {least}{tally.wrong:,} wrong and replaced"
    elif tally.executed and not tally.near:
        text += "$none_wrong"
    if tally.near:
        text += f", {tally.near:,} beyond the tolerance but accepted"
    if tally.skipped:
        text += f", {tally.skipped:,} drawn that could not be re-executed"
    return text


def bound_text(share: float, unchecked: int, noun: str) -> str:
    """State a bound between 0 and 1, which includes ``unchecked`` results, each a ``noun``."""
    text = f"under {100 * share:g} % are wrong, with {100 * CONFIDENCE:g} % confidence"
    if unchecked:
        text += (
            f"; that counts {unchecked:,} unchecked {noun}{'s' if unchecked > 1 else ''} as wrong"
        )
    return text


def caveats_text(tally: AuditTally, token_gap: float, noun: str) -> str:
    """Say what limits the votes and the audits. Each clause begins with a semicolon."""
    text = ""
    if tally.one_gateway:
        text += (
            f"; for {tally.one_gateway:,} {noun}{'s' if tally.one_gateway > 1 else ''} "
            "the whole quorum came through one gateway for browser tabs"
        )
    if tally.one_block:
        text += (
            f"; for {tally.one_block:,} {noun}{'s' if tally.one_block > 1 else ''} "
            "it took several tabs from one address block, perhaps of one person, "
            "to reach the quorum"
        )
    if tally.near:
        text += (
            "; no bound covers the differences beyond the tolerance that release 0.2.0 accepted "
            "from other processor types"
        )
    if token_gap:
        text += "; $gap"
    return text


def _votes(stop: StopRule) -> str:
    if not isinstance(stop, FixedQuorum):
        return f"the assumption that at most {stop.faulty_ppm / 10_000:g} % of votes are faulty"
    if isinstance(stop, QuorumOrOwn):
        return f"{stop.quorum} volunteers, or on one of the publisher's own machines"
    if stop.quorum == 1:
        return "the word of one volunteer alone"
    return f"a quorum of {stop.quorum} volunteers alone"
