"""Decide a unit from its votes: certified, contested, failed or still open.

``unit_states`` has the theory. This module applies the stop rule of ``rules/certificate`` to the
votes that count now (``ballots``), and decides units again when those change.
"""

from collections.abc import Sequence, Set

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.model.job import FixedQuorum, StopRule
from p2pfleet.core.rules import certificate as rule
from p2pfleet.core.rules.reputation import Gate
from p2pfleet.core.state.voting import ballots, budget
from p2pfleet.core.state.voting.ballots import ENDORSED_BY_MS
from p2pfleet.core.state.voting.settlement import Counts, Outcome, Settlement
from p2pfleet.core.state.voting.units import Unit
from p2pfleet.core.wire.messages import Certificate, VoteRef


def decide(
    settlement: Settlement,
    number: int,
    now: Millis,
    counts: Counts,
    outcome: Outcome,
    keep: bool = False,
) -> None:
    """Derive a unit's state from the votes that count now.

    With ``keep``, a certificate stays unless one of the unit's voters is excluded. That is for a
    restart, after which the trust snapshot that it was made under is gone.
    """
    unit = settlement.unit(number)
    outcome.touched.append(number)
    settlement.touched[number] = settlement.dirty[number] = True
    if unit.final:
        return
    unit.used = _replicas_used(unit, now, counts)
    if unit.state == "open" and not (unit.votes or unit.failures or unit.audit):
        return
    ranking = _rank(settlement, number, now, counts)
    settlement.stuck.pop(number, None)
    if unit.audit is not None:  # the publisher's own execution overrules every vote
        _audited(settlement, number, now, counts, outcome)
        return
    if keep and unit.state == "certified" and settlement.excluded.keys().isdisjoint(unit.votes):
        return
    winner = _winner(settlement, number, ranking, now, counts)
    if winner is None:
        _without_winner(settlement, number, ranking, now, counts, outcome)
    elif not _certificate_stands(unit, winner):
        settlement.apply(number, "holds", outcome, _certificate(settlement, number, winner))


def _replicas_used(unit: Unit, now: Millis, counts: Counts) -> int:
    used = len(_answering(unit, now, counts))
    if unit.failures:
        used += sum(peer not in unit.votes and counts(peer) for peer in unit.failures)
    return used


def _rank(settlement: Settlement, number: int, now: Millis, counts: Counts) -> list[rule.Candidate]:
    """Rank the unit's results, and note the leader's support, which tells what is still missing."""
    unit, terms = settlement.units[number], settlement.manifest
    counted = ballots.counted(settlement, number, now, counts)
    ranking = rule.ranking(counted, terms.stop, terms.salt, number)
    if not ranking:
        unit.leading = None
        unit.voters_for = unit.votes_for = unit.votes_apart = unit.votes_against = ()
        return ranking
    leader = ranking[0]
    unit.leading = leader.digest
    unit.voters_for = tuple([ballot.peer for ballot in leader.votes])
    unit.votes_for = leader.checks
    apart = {
        ballot.peer: ballot.checks
        for ballot in counted
        if ballot.digest == leader.digest and ballot.peer not in unit.voters_for
    }
    unit.votes_apart = tuple(apart.values())
    unit.votes_against = tuple(map(tuple, leader.others))
    return ranking


def _winner(
    settlement: Settlement, number: int, ranking: list[rule.Candidate], now: Millis, counts: Counts
) -> rule.Candidate | None:
    """Return the best result that satisfies the stop rule, if the publisher admits its voters."""
    winner = _first_that_holds(settlement, ranking)
    is_unasked_volunteer = not (settlement.judge or settlement.units[number].asked)
    if winner is None and settlement.excluded and is_unasked_volunteer:
        winner = _winner_before_exclusions(settlement, number, now, counts)
    if winner is None:
        return None
    voters = [ballot.peer for ballot in winner.votes]
    return winner if settlement.gate.admits(voters, settlement.gateways) else None


def _first_that_holds(
    settlement: Settlement, ranking: list[rule.Candidate]
) -> rule.Candidate | None:
    for result in ranking:
        if result.holds(settlement.manifest.stop, settlement.trusting):
            return result
    return None


def _certificate_stands(unit: Unit, winner: rule.Candidate) -> bool:
    """Whether only further votes for the certified result have come, which need no new row."""
    certificate = unit.certificate
    return (
        unit.state == "certified"
        and certificate is not None
        and certificate.digest == winner.digest
        and set(certificate.votes) <= {ballot.ref for ballot in winner.votes}
        and set(certificate.against) == {ballot.ref for ballot in winner.against}
    )


def _without_winner(
    settlement: Settlement,
    number: int,
    ranking: list[rule.Candidate],
    now: Millis,
    counts: Counts,
    outcome: Outcome,
) -> None:
    """Wait for further votes. If none can help, a volunteer gives up and the publisher executes."""
    unit = settlement.units[number]
    if reason := _hopeless(settlement, unit, ranking, now, counts):
        endorsed_by = Millis(unit.latest_vote + ENDORSED_BY_MS)
        if unit.votes and settlement.soft and now < endorsed_by:
            settlement.look_again(number, endorsed_by)  # endorsements come after the votes
        elif settlement.judge:
            settlement.stuck[number] = reason
        else:
            settlement.apply(number, "gives up", outcome, reason=reason)
            return
    is_split = _is_split(unit, ranking, settlement.manifest.stop)
    settlement.apply(number, "splits" if is_split else "falls short", outcome)


def _is_split(unit: Unit, ranking: list[rule.Candidate], stop: StopRule) -> bool:
    """Whether a second result has overturned a certificate, or has a quorum of its own."""
    if len(ranking) < 2:
        return False
    has_quorum = isinstance(stop, FixedQuorum) and len(ranking[1].votes) >= stop.quorum
    return has_quorum or unit.certificate is not None


def _winner_before_exclusions(
    settlement: Settlement, number: int, now: Millis, counts: Counts
) -> rule.Candidate | None:
    """Return the result that is certified if the votes of excluded peers count as well.

    A volunteer cannot tell whether the publisher settled that result before it excluded them. It
    leaves the unit alone until the publisher asks for it, or it would redo all their past work.
    """
    if settlement.excluded.keys().isdisjoint(settlement.units[number].votes):
        return None
    terms = settlement.manifest
    votes = ballots.counted(
        settlement, number, now, lambda p: p in settlement.excluded or counts(p)
    )
    return _first_that_holds(settlement, rule.ranking(votes, terms.stop, terms.salt, number))


def _hopeless(
    settlement: Settlement, unit: Unit, ranking: list[rule.Candidate], now: Millis, counts: Counts
) -> str:
    """Return why the unit can no longer be certified; empty if it still can."""
    stop = settlement.manifest.stop
    if not unit.failures and len(unit.votes) < stop.replicas_max:
        return ""
    failures = {peer: why for peer, why in unit.failures.items() if counts(peer)}
    answered = _answering(unit, now, counts)
    voters = sorted(peer for peer in answered if unit.counting(peer))
    checks = [settlement.checks(peer) for peer in sorted(failures)]
    if failures and not voters and rule.holds(stop, checks, (), settlement.trusting):
        return _commonest(failures)
    # A vote with a false commitment has still used a replica.
    replicas = _countable_replicas(settlement, {*answered, *failures})
    if replicas < stop.replicas_max:
        return ""
    for each in ranking:
        # Voters outside the closed set commit again in the next attempt.
        left = {ballot.peer for ballot in each.against}
        agreeing = [settlement.checks(peer) for peer in voters if peer not in left]
        if rule.holds(stop, agreeing, each.others, settlement.trusting):
            return ""
    best = max((len(each.votes) for each in ranking), default=0)
    if failures and len(failures) >= best:
        return _commonest(failures)
    return f"{replicas} replicas gave {len(ranking)} different answers"


def _countable_replicas(settlement: Settlement, peers: Set[PeerId]) -> int:
    """Cap the newcomers under a snapshot, so that new keys cannot use up a unit's replicas."""
    newcomers = sum(not settlement.checks(peer) for peer in peers)
    known = len(peers) - newcomers
    return known + (min(newcomers, max(1, known)) if settlement.trusting else newcomers)


def _certificate(
    settlement: Settlement, number: int, winner: rule.Candidate, audit: VoteRef | None = None
) -> Certificate:
    return Certificate(
        job=settlement.job,
        unit=number,
        digest=winner.digest,
        snapshot=settlement.page_for(number),
        votes=tuple([ballot.ref for ballot in winner.votes]),
        against=tuple([ballot.ref for ballot in winner.against]),
        audit=audit,
    )


def _audited(
    settlement: Settlement, number: int, now: Millis, counts: Counts, outcome: Outcome
) -> None:
    unit = settlement.units[number]
    assert unit.audit is not None
    digest, ref = unit.audit
    # The certificate also lists the wrong answers of those whom this execution has excluded.
    listed = [
        ballot
        for ballot in ballots.counted(settlement, number, now, lambda peer: True)
        if counts(ballot.peer) or (ballot.peer in settlement.excluded and ballot.digest != digest)
    ]
    mine = rule.candidate(digest, listed)
    settlement.apply(number, "holds", outcome, _certificate(settlement, number, mine, ref))
    if not settlement.judge:
        outcome.rows.append(settlement.settle(number))


def again(settlement: Settlement, numbers: Sequence[int], now: Millis, counts: Counts) -> Outcome:
    """Decide these units again, after a change in which votes count."""
    outcome = Outcome()
    for number in numbers:
        if number in settlement.units:
            decide(settlement, number, now, counts, outcome)
    return outcome


def due(settlement: Settlement, now: Millis, counts: Counts) -> Outcome:
    """Decide again the units whose time from ``Settlement.look_again`` has come."""
    if settlement.later_at is None or now < settlement.later_at:
        return Outcome()
    ready = sorted(number for number, at in settlement.later.items() if at <= now)
    for number in ready:
        del settlement.later[number]
    settlement.later_at = min(settlement.later.values(), default=None)
    return again(settlement, ready, now, counts)


def exclude(
    settlement: Settlement, peers: Sequence[PeerId], now: Millis, counts: Counts
) -> Outcome:
    """Exclude these peers from the job, and decide their units again."""
    fresh = sorted({peer for peer in peers if peer not in settlement.excluded})
    settlement.excluded.update(dict.fromkeys(sorted(peers), True))
    return _recount(settlement, fresh, now, counts)


def ban(
    settlement: Settlement, banned: Set[PeerId], lifted: Set[PeerId], now: Millis, counts: Counts
) -> Outcome:
    """Exclude the ``banned`` peers, count the ``lifted`` ones again, and decide their units."""
    fresh = sorted(banned - settlement.excluded.keys())
    settlement.excluded.update(dict.fromkeys(fresh, False))
    for peer in lifted:
        settlement.excluded.pop(peer, None)
    return _recount(settlement, [*fresh, *sorted(lifted)], now, counts)


def _recount(
    settlement: Settlement, peers: Sequence[PeerId], now: Millis, counts: Counts
) -> Outcome:
    """Decide the units of peers that have begun or ceased to count."""
    outcome = Outcome()
    if not peers:
        return outcome
    numbers: set[int] = set()
    for peer in peers:
        budget.refund(settlement, peer)
        numbers.update(settlement.answered.get(peer, ()), settlement.failed_by.get(peer, ()))
    settlement.all_dirty, settlement.active_at = True, now
    for number in sorted(numbers):
        if settlement.units[number].state == "failed" and not settlement.judge:
            settlement.apply(number, "is wanted", outcome)
        decide(settlement, number, now, counts, outcome)
    return outcome


def restored(settlement: Settlement, now: Millis, counts: Counts) -> Outcome:
    """Decide all units after a restore, keeping certificates made under earlier snapshots."""
    outcome = Outcome()
    for number in sorted(settlement.touched):
        decide(settlement, number, now, counts, outcome, keep=True)
    return outcome


def weighed(settlement: Settlement, now: Millis, counts: Counts) -> Outcome:
    """Decide the uncertified units again under a new trust snapshot."""
    units = settlement.units
    voted = sorted(number for number in settlement.begun if number in units and units[number].votes)
    return again(settlement, voted, now, counts)


def gated(settlement: Settlement, gate: Gate, now: Millis, counts: Counts) -> Outcome:
    """Replace the publisher's gate, and decide again the units that it treats differently."""
    old, visitors = settlement.gate, settlement.gateways
    if gate == old:
        return Outcome()
    settlement.gate = gate
    numbers = [
        number
        for number, unit in settlement.units.items()
        if not unit.final
        and old.admits(unit.voters_for, visitors) != gate.admits(unit.voters_for, visitors)
    ]
    return again(settlement, sorted(numbers), now, counts)


def _answering(unit: Unit, now: Millis, counts: Counts) -> list[PeerId]:
    """Return the voters that use up a replica: counted and eligible, so others cannot block."""
    return [
        peer for peer, votes in unit.votes.items() if votes[-1].counts_from <= now and counts(peer)
    ]


def _commonest(failures: dict[PeerId, str]) -> str:
    reasons = [failures[peer] for peer in sorted(failures)]
    return max(sorted(set(reasons)), key=reasons.count)
