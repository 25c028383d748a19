"""Compare the publisher's own results with volunteers' answers, and draw the consequences.

The verdict on a drawn result is fixed first, from bytes that are here. Only then does the publisher
ask peers for the unit's other answers, which tells them what it has executed.
"""

from collections.abc import Iterable

from p2pfleet.core.effects import CheckItems, Compare, Effect, ReputationUpdate
from p2pfleet.core.model.ids import Digest, PeerId
from p2pfleet.core.rules.reputation import DIFFERED
from p2pfleet.core.state.publisher.context import Context
from p2pfleet.core.state.publisher.settling import NO_VERDICT
from p2pfleet.core.state.publisher.state import JudgeState
from p2pfleet.core.state.publisher.trials import DISSENT, OutputComparison
from p2pfleet.core.state.voting import ballots
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.messages import Audit, Entry


def answered(
    judge: JudgeState, settlement: Settlement, number: int, digest: Digest, context: Context
) -> list[Effect]:
    """Begin to judge a unit by the publisher's own answer to it."""
    trial, drawn = OutputComparison(digest, "audited"), judge.settling.drawn.get(number)
    if drawn is None or judge.settling.lots.in_parts:
        return begin(judge, settlement, number, trial, context)
    judge.draws[number] = trial
    return _compare(judge, settlement, number, trial, {drawn} - {digest}, fetch=False)


def begin(
    judge: JudgeState,
    settlement: Settlement,
    number: int,
    trial: OutputComparison,
    context: Context,
) -> list[Effect]:
    """Compare every answer that counts with the trial's, which is known to be right."""
    unit = settlement.unit(number)
    trial.certified = None if unit.certificate is None else unit.certificate.digest
    if number in judge.repeats.running:  # this execution is the second vote
        trial.certified = trial.certified or unit.leading
    judge.trials[number] = trial
    judge.settling.remove(number)
    others = {votes[0].digest for peer, votes in unit.votes.items() if context.counts(peer)}
    if number in judge.share.taken:  # an own result does not wait for a machine that has vanished
        others = {d for d in others if _can_be_had(judge, settlement, number, d, context)}
    return _compare(judge, settlement, number, trial, others - {trial.digest, *trial.verdicts})


def _can_be_had(
    judge: JudgeState, settlement: Settlement, number: int, digest: Digest, context: Context
) -> bool:
    holders = settlement.nodes_of(peer for peer, _ in settlement.units[number].holders(digest))
    return digest in judge.outputs.here or any(map(context.present, holders))


def dissent(
    judge: JudgeState, settlement: Settlement, number: int, digest: Digest, others: Iterable[Digest]
) -> list[Effect]:
    """Compare dissenting answers with the certified one."""
    trial = judge.trials[number] = OutputComparison(digest, DISSENT)
    return _compare(judge, settlement, number, trial, others)


def _compare(
    judge: JudgeState,
    settlement: Settlement,
    number: int,
    trial: OutputComparison,
    others: Iterable[Digest],
    fetch: bool = True,
) -> list[Effect]:
    unit, batched = settlement.unit(number), bool(judge.settling.lots.options.batch)
    effects: list[Effect] = []
    for other in sorted(others):
        trial.waiting[other] = True
        sources = tuple(settlement.nodes_of(peer for peer, _ in unit.holders(other) if fetch))
        ref = judge.outputs.ref(unit, other)
        effects.append(Compare(settlement.job, number, ref, trial.digest, sources, batched))
    return effects


def compared(judge: JudgeState, number: int, candidate: Digest, own: Digest, verdict: str) -> None:
    """Note the result of a comparison."""
    for trials in (judge.draws, judge.trials):
        if number in trials:
            trials[number].compared(candidate, own, verdict)


def conclude(
    judge: JudgeState, settlement: Settlement, context: Context
) -> tuple[list[Entry], list[Effect]]:
    """End the comparisons that have all their verdicts.

    Returns:
        The publisher's word on the units that it executed, and further comparisons.
    """
    entries: list[Entry] = []
    effects: list[Effect] = []
    for number in sorted(n for n, trial in judge.draws.items() if not trial.waiting):
        trial, drawn = judge.draws.pop(number), judge.settling.drawn[number]
        verdict = trial.verdict(drawn)
        judge.settling.judge(settlement, number, verdict)
        if verdict in NO_VERDICT:  # this node lost the output; its voters may have it
            del trial.verdicts[drawn]
        elif verdict != "same":  # further draws wait until its voters are excluded
            judge.disputes.checking[number] = True
        effects += begin(judge, settlement, number, trial, context)
    for number in sorted(n for n, trial in judge.trials.items() if not trial.waiting):
        trial = judge.trials.pop(number)
        settlement.touched[number] = True
        if trial.kind == DISSENT:
            judge.disputes.compared(number, trial)
        else:
            entries.append(_audit(judge, settlement, number, trial, context))
    return entries, effects


def _audit(
    judge: JudgeState,
    settlement: Settlement,
    number: int,
    trial: OutputComparison,
    context: Context,
) -> Audit:
    unit, settling = settlement.unit(number), judge.settling
    judge.audited[number] = True
    judge.share.written += judge.share.taken.pop(number, False)
    judge.disputes.checking.pop(number, None)
    judge.repeats.running.pop(number, None)
    any_class = not settling.lots.audit_ppm
    for peer, kind in trial.outcomes(unit, context, any_class, settlement.drafting):
        lost = kind == DIFFERED and trial.is_lost(unit, peer)
        if not lost or judge.conduct.counts_loss(peer, unit.commits[peer][0].seen, context.now):
            _update(judge, number, peer, kind)
    if trial.certified is not None:
        verdict = trial.verdict(trial.certified)
        if verdict not in ("same", "unavailable"):
            settling.overturn(settlement, number, trial.certified)
        elif verdict == "same" and settling.overturned.get(number) == trial.certified:
            settling.count(wrong=-1)  # only the size of the whole batch made its items fail
            judge.disputes.optional -= settling.lots.size(number)
    certified = None if unit.certificate is None else unit.certificate.digest
    for voted in (certified, unit.leading):
        if voted is not None and voted in judge.outputs.here and trial.verdict(voted) == "same":
            return Audit(number, voted)
    return Audit(number, trial.digest)


def _update(judge: JudgeState, number: int, peer: PeerId, kind: str) -> None:
    judge.conduct.updates.append(ReputationUpdate(number, peer, kind))


def items_checked(
    judge: JudgeState, settlement: Settlement, check: CheckItems, verdict: str, context: Context
) -> None:
    """Judge an output and its voters by some of its items."""
    number, settling = check.unit, judge.settling
    unit, output = settlement.unit(number), judge.items.output(number, check.digest)
    if settling.lots.in_parts and number in settling.drawn:
        settling.judge(settlement, number, verdict)
    if verdict == "lost":  # the unit is reviewed when its output has been fetched again
        judge.outputs.here.pop(check.digest, None)
        settling.remove(number)
        return
    settlement.touched[number] = True
    if verdict in NO_VERDICT or unit.audit is not None or unit.final:
        return
    voters = sorted(p for p, votes in unit.votes.items() if votes[0].digest == check.digest)
    if verdict == "same":
        output.passed |= frozenset(check.items)
        # One check for a batch, however many items passed: a cheat may falsify whole batches.
        if check.items and not output.credited:
            output.credited = True
            opened = {peer for (peer, _), held in unit.opened.items() if held}
            judge.conduct.updates += [
                ReputationUpdate(number, p, "audited") for p in voters if p in opened
            ]
    elif verdict != "near" or settling.lots.audit_ppm:
        output.refuted = True
        settling.overturn(settlement, number, check.digest)
        # The others are judged when the whole unit is executed.
        for peer in voters:
            if context.proves_fault(peer, verdict, any_class=not settling.lots.audit_ppm):
                _update(judge, number, peer, "failed audit")


def expel(
    judge: JudgeState, settlement: Settlement, number: int, digest: Digest, context: Context
) -> None:
    """Exclude the voters for a refuted output that is not executed here, so that it reopens."""
    for peer in ballots.supporters(
        settlement, number, digest, context.now, lambda p: p not in settlement.excluded
    ):
        judge.conduct.expel(peer)
        _update(judge, number, peer, DIFFERED)
