"""Determine which votes on a unit count, for which answer, and whether they are closed."""

import msgspec

from p2pfleet.core.model.ids import Digest, Millis, PeerId
from p2pfleet.core.rules import certificate as rule
from p2pfleet.core.state.voting.settlement import Counts, Settlement

ENDORSED_BY_MS = 30_000


def counted(settlement: Settlement, number: int, now: Millis, counts: Counts) -> list[rule.Ballot]:
    """Return the ballots on a unit that count now."""
    unit = settlement.units[number]
    found: list[rule.Ballot] = []
    endorsed, opened, pages = unit.endorsed, unit.opened, settlement.pages
    for peer in sorted(unit.votes):
        if not counts(peer):
            continue
        votes = unit.votes[peer]
        checks = settlement.weights.get(peer, 0)
        if pages and pages.get(peer, settlement.snapshot) != settlement.page_for(number):
            checks = 0
        answer = votes[0].digest
        for vote in votes:
            if vote.digest != answer:
                continue  # a peer cannot change its answer in a later attempt
            if opened and opened.get((peer, vote.attempt)) is False:
                continue
            if vote.counts_from > now:
                settlement.look_again(number, vote.counts_from)
                continue
            ballot = rule.Ballot(
                peer, vote.digest, checks, vote.attempt, vote.commit, vote.seen, vote.ref
            )
            found.append(ballot)
            if endorsed:
                # An endorser supports both its own answer and the endorsed one.
                found.extend(
                    msgspec.structs.replace(ballot, digest=each.digest, ref=each.ref)
                    for each in endorsed.get(peer, ())
                    if each.own == vote.ref
                )
    return found


def counts_for(
    settlement: Settlement, number: int, peer: PeerId, digest: Digest, now: Millis, counts: Counts
) -> bool:
    """Whether a peer's vote for a digest counts together with those of the others."""
    votes = rule.candidate(digest, counted(settlement, number, now, counts)).votes
    return any(ballot.peer == peer for ballot in votes)


def supporters(
    settlement: Settlement, number: int, digest: Digest, now: Millis, counts: Counts
) -> list[PeerId]:
    """Return the peers that revealed or endorsed a digest, closed set or not; sorted."""
    ballots = counted(settlement, number, now, counts)
    return sorted({ballot.peer for ballot in ballots if ballot.digest == digest})


def dissenters(
    settlement: Settlement, number: int, digest: Digest, now: Millis, counts: Counts
) -> dict[PeerId, Digest]:
    """Return the answers of those who neither revealed nor endorsed ``digest``."""
    unit = settlement.units[number]
    if all(votes[0].digest == digest for votes in unit.votes.values()):
        return {}
    against = rule.candidate(digest, counted(settlement, number, now, counts)).against
    return {ballot.peer: unit.votes[ballot.peer][0].digest for ballot in against}


def would_hold(
    settlement: Settlement, number: int, digest: Digest, now: Millis, counts: Counts
) -> bool:
    """Whether a digest would be certified if all its supporters formed a closed set."""
    others = rule.candidate(digest, counted(settlement, number, now, counts)).others
    checks = [
        settlement.checks(peer) for peer in supporters(settlement, number, digest, now, counts)
    ]
    return rule.holds(settlement.manifest.stop, checks, others, settlement.trusting)


def may_agree(settlement: Settlement, number: int, now: Millis, counts: Counts) -> bool:
    """Whether endorsements or a further attempt may yet certify the existing answers."""
    unit = settlement.units.get(number)
    if unit is None or not unit.votes or now - unit.latest_vote >= ENDORSED_BY_MS:
        return False
    ballots = counted(settlement, number, now, counts)
    if settlement.soft:
        checks = [settlement.checks(peer) for peer in sorted({ballot.peer for ballot in ballots})]
        return rule.holds(settlement.manifest.stop, checks, (), settlement.trusting)
    digests = {ballot.digest for ballot in ballots}
    return any(would_hold(settlement, number, digest, now, counts) for digest in digests)
