"""Apply the entries of a frame to a job's units: claims, commitments, reveals and failures.

An answer counts only if its author claimed the unit (``grants``); one that arrives before its claim
is held back. Nodes with the same frames count the same votes, in any order of arrival.
"""

from operator import attrgetter

import msgspec

from p2pfleet.core.model.ids import FrameHash, Millis, PeerId
from p2pfleet.core.rules import certificate as rule
from p2pfleet.core.rules.admission import named_units
from p2pfleet.core.state.voting import budget, decision, drafts
from p2pfleet.core.state.voting.grants import Grants
from p2pfleet.core.state.voting.settlement import (
    Corner,
    Counts,
    Heard,
    Known,
    Outcome,
    Parked,
    PeerFault,
    Settlement,
)
from p2pfleet.core.state.voting.units import (
    ATTEMPT_MAX,
    ATTEMPTS_A_PEER,
    PRUNED,
    Committed,
    Endorsement,
    EntryPosition,
    Vote,
)
from p2pfleet.core.wire.messages import (
    Audit,
    Claim,
    Commit,
    Draft,
    Endorse,
    Failure,
    Release,
    Reveal,
    VoteRef,
)
from p2pfleet.core.wire.verified import VerifiedFrame

PENDING_A_PEER = 256
_ATTEMPT = attrgetter("attempt")
_ORDER = attrgetter("incarnation", "sequence")
_AT_ONCE = Millis(0)


class _Intake(msgspec.Struct):
    """What the entries of one frame share. ``changed`` says by unit whether to decide it again."""

    settlement: Settlement
    author: PeerId
    now: Millis
    corner: Corner | None
    outcome: Outcome
    changed: dict[int, bool]


def apply(
    settlement: Settlement,
    frame: VerifiedFrame,
    now: Millis,
    counts: Counts,
    decide: bool = True,
    corner: Corner | None = None,
    own: bool = False,
    past: bool = False,
) -> Outcome:
    """Apply a frame's entries. A claim's lease starts ``now``, when the frame is first seen.

    Claims are ignored if a later frame of the same author has already arrived.

    Args:
        decide: False while frames are restored: the changed units are only marked.
        corner: Whether a unit has too many claimants from the author's subnet; if so, the author's
            claim or commitment is ignored.
        own: Whether this node wrote the frame.
        past: Whether it is an own frame that this node had lost and a peer sent back.
    """
    outcome = Outcome()
    author = frame.author
    shard = frame.frame.shard
    place = EntryPosition(frame.frame.incarnation, frame.frame.sequence, shard)
    last = settlement.latest.get((author, shard))
    overtaken = last is not None and _ORDER(place) < _ORDER(last)
    if not overtaken:
        settlement.latest[author, shard] = place
    intake = _Intake(settlement, author, now, corner, outcome, {})
    settlement.heard[frame.hash] = Heard(author, place)
    grants = settlement.grants.get(author) or settlement.grants.setdefault(author, Grants())
    sharded = settlement.manifest.shards > 1
    # A volunteer sees only the commitments of its own shards, which give too low a limit.
    limited = not own and (settlement.judge or not sharded)
    grants.hear(frame.frame.entries, not overtaken, limited)
    if overtaken or sharded:
        grants.widen()
    votes = len(settlement.answered.get(author, ()))
    if author in settlement.parked:
        _unpark(intake)
    for index, entry in enumerate(frame.frame.entries):
        # Not by patterns, see rules.admission.
        if type(entry) is Claim:
            if not overtaken and not past:  # else its release may have arrived already
                _claimed(intake, entry.units)
        elif type(entry) is Commit:
            if own:
                _heard_first(intake, place, entry)
            known = settlement.commits[frame.hash, index] = Known(author, place, entry)
            if not _committed(intake, known, frame.hash, index, own):
                _park(intake, frame.hash, index, Parked(entry))
            if author in settlement.pending:
                waiting = settlement.pending[author].pop((frame.hash, index), None)
                if waiting is not None:
                    _revealed(intake, *waiting)
        elif type(entry) is Reveal:
            _revealed(intake, place, frame.hash, index, entry)
        elif type(entry) is Release:
            for number in entry.units:
                settlement.leases.abandon(author, number, now)
        elif type(entry) is Endorse:
            ref = VoteRef(frame.hash, index)
            _endorsed(intake, place, ref, entry)
        elif type(entry) is Failure:
            if not _failed(intake, entry, own):
                _park(intake, frame.hash, index, Parked(entry))
        elif type(entry) is Draft:
            drafts.note(settlement, author, entry)
        elif type(entry) is Audit:
            unit = settlement.unit(entry.unit)
            if unit.audit is None:
                unit.audit = (entry.digest, VoteRef(frame.hash, index))
                intake.changed[entry.unit] = True
    if author in settlement.pending:
        _no_commitment(intake, frame.hash)
    if len(settlement.answered.get(author, ())) > votes and counts(author):
        settlement.active_at = now
    for number, voted in intake.changed.items():
        if decide and voted:
            decision.decide(settlement, number, now, counts, outcome)
        else:
            settlement.touched[number] = settlement.dirty[number] = True
    return outcome


def _granted(settlement: Settlement, author: PeerId, number: int, own: bool) -> bool:
    """Whether the author may answer a unit: it claimed it, or has answered it before."""
    if settlement.grants[author].take(number) or own:
        return True
    unit = settlement.units.get(number)
    return unit is not None and (
        unit is PRUNED or author in unit.commits or author in unit.failures
    )


def _park(intake: _Intake, frame: FrameHash, index: int, parked: Parked) -> None:
    waiting = intake.settlement.parked.setdefault(intake.author, {})
    if len(waiting) < PENDING_A_PEER:
        waiting[frame, index] = parked


def _unpark(intake: _Intake) -> None:
    """Take in the author's parked entries whose claims have arrived."""
    settlement, author = intake.settlement, intake.author
    waiting, grants = settlement.parked[author], settlement.grants[author]
    for key, parked in list(waiting.items()):
        entry = parked.entry
        if not any(map(grants.holds, named_units(entry))):
            continue
        if isinstance(entry, Failure):
            whole = _failed(intake, entry, own=False)
        else:
            known = settlement.commits[key]
            whole = _committed(intake, known, *key, own=False)
            if parked.reveal is not None:
                _revealed(intake, *parked.reveal)
        if whole:
            del waiting[key]
    if not waiting:
        del settlement.parked[author]


def _full(settlement: Settlement, number: int, author: PeerId, now: Millis, corner: Corner) -> bool:
    """Whether the unit has as many answers from the author's subnet as may count."""
    unit = settlement.units.get(number)
    others = {
        *settlement.leases.claimants(number, now),
        *(unit.commits if unit is not None else ()),
    }
    return author not in others and corner(author, sorted(others))


def _claimed(intake: _Intake, units: tuple[int, ...]) -> None:
    settlement, author, now = intake.settlement, intake.author, intake.now
    corner = intake.corner
    allowed = []
    for number in units:
        unit = settlement.units.get(number)
        if unit is not None and (author in unit.commits or author in unit.failures or unit.final):
            continue
        if not settlement.eligible(number, author, now):
            continue
        if corner is None or not _full(settlement, number, author, now, corner):
            allowed.append(number)
    for number in settlement.leases.claim(author, allowed, now, settlement.in_debt(author, now)):
        settlement.begun[number] = settlement.dirty[number] = True


def _committed(intake: _Intake, known: Known, frame: FrameHash, index: int, own: bool) -> bool:
    """Take in the commitments that have a claim; return whether all of them do."""
    settlement, author, now = intake.settlement, intake.author, intake.now
    corner = intake.corner
    grants = settlement.grants[author]
    # Only a claimed unit raises the allowance, not a further commitment to the same one.
    numbers = [item.unit for item in known.entry.items if own or grants.holds(item.unit)]
    grants.committed += len(numbers)
    budget.executed(settlement, author, *numbers)
    settlement.leases.committed(author, numbers, now)
    early, debt_at = settlement.in_lottery(now), Millis(now + settlement.debt_ms)
    owed = settlement.owed.setdefault(author, {})
    whole = True
    for position, item in enumerate(known.entry.items):
        number = item.unit
        if not _granted(settlement, author, number, own):
            whole = False
            continue
        if settlement.units.get(number) is PRUNED:
            continue
        unit = settlement.unit(number)
        failed = unit.failures.pop(author, None) is not None
        if corner is not None and _full(settlement, number, author, now, corner):
            continue
        mine = unit.commits.get(author)
        # A crash can cause a second commitment in one attempt. It is no fault; the first counts.
        if mine and (len(mine) >= ATTEMPTS_A_PEER or item.attempt in map(_ATTEMPT, mine)):
            continue
        counts_from = _AT_ONCE
        if early and (at := settlement.eligible_at(number, author, now)) > now:
            counts_from = at
        made = Committed(item.attempt, frame, index, position, item.commitment, now, counts_from)
        unit.commits[author] = tuple(sorted((*mine, made), key=_ATTEMPT)) if mine else (made,)
        owed[number, item.attempt] = debt_at
        unit.revealing(author)
        if failed or number not in intake.changed:
            intake.changed[number] = failed  # a commitment alone decides nothing
        if unit.state in ("open", "contested"):
            settlement.begun[number] = True
    return whole


def _heard_first(intake: _Intake, place: EntryPosition, entry: Commit) -> None:
    """Replace an own commitment by an earlier one of the same attempt, which had been lost.

    Peers count the commitment that they heard first, so this node must do the same.
    """
    settlement, author = intake.settlement, intake.author
    for item in entry.items:
        unit = settlement.unit(item.unit)
        mine = unit.commits.get(author, ())
        for other in [each for each in mine if each.attempt == item.attempt]:
            later = settlement.commits[other.frame, other.index].place
            if _ORDER(later) <= _ORDER(place):
                continue
            unit.commits[author] = tuple(each for each in mine if each is not other)
            settlement.owed.get(author, {}).pop((item.unit, item.attempt), None)
            vote = unit.vote(author, item.attempt)
            if vote is not None and vote.commit == other.frame:
                settlement.votes -= 1
                unit.votes[author] = tuple(each for each in unit.votes[author] if each is not vote)
                if not unit.votes[author]:
                    del unit.votes[author]
                    del settlement.answered[author][item.unit]
            unit.revealing(author)


def _revealed(
    intake: _Intake, place: EntryPosition, frame: FrameHash, index: int, entry: Reveal
) -> None:
    settlement, author, outcome = intake.settlement, intake.author, intake.outcome
    known = settlement.commits.get((entry.commit, entry.index))
    if known is None:
        named = settlement.heard.get(entry.commit)
        if named is not None:  # the named entry is no commitment
            if named.author == author:
                outcome.faults.append(PeerFault(author, named.place))
            return
        waiting = settlement.pending.setdefault(author, {})
        if len(waiting) < PENDING_A_PEER:
            waiting.setdefault((entry.commit, entry.index), (place, frame, index, entry))
        return
    if known.author != author:
        return
    if rule.matches(known.entry, entry):
        outcome.faults.append(PeerFault(author, known.place))
        return
    parked = settlement.parked.get(author, {}).get((entry.commit, entry.index))
    if parked is not None and parked.reveal is None:
        parked.reveal = (place, frame, index, entry)
    for number, item in enumerate(entry.items):
        unit = settlement.units.get(item.unit)
        if unit is None or author not in unit.commits:
            continue
        intake.changed[item.unit] = True
        committed: Committed | None = None
        for each in unit.commits.get(author, ()):
            if each.attempt == item.attempt:
                committed = each
                break
        mine = unit.votes.get(author)
        earlier = unit.vote(author, item.attempt) if mine else None
        if earlier is not None:
            same_incarnation = earlier.place.incarnation == place.incarnation
            if earlier.digest != item.digest and same_incarnation:
                outcome.faults.append(PeerFault(author, earlier.place))
            continue
        if committed is None:
            continue
        if committed.frame != entry.commit or committed.index != entry.index:
            continue  # only the first one of an attempt counts
        vote = Vote(
            item.attempt,
            item.digest,
            item.length,
            VoteRef(frame, index, number),
            entry.commit,
            entry.seen,
            entry.seed,
            committed.commitment,
            committed.counts_from,
            place,
        )
        unit.votes[author] = tuple(sorted((*mine, vote), key=_ATTEMPT)) if mine else (vote,)
        settlement.owed[author].pop((item.unit, item.attempt), None)
        # Only a counted vote ends an attempt; otherwise one peer could use up all attempts.
        if item.attempt not in unit.revealed:
            unit.revealed += (item.attempt,)
        while unit.attempt in unit.revealed and unit.attempt < ATTEMPT_MAX:
            unit.attempt += 1
        settlement.answered.setdefault(author, {})[item.unit] = True
        unit.revealing(author)
        unit.failures.pop(author, None)
        unit.latest_vote = intake.now
        settlement.votes += 1


def _no_commitment(intake: _Intake, frame: FrameHash) -> None:
    """Report as faults the pending reveals that name a non-Commit entry of an arrived frame."""
    author = intake.author
    waiting = intake.settlement.pending[author]
    for key in [key for key in waiting if key[0] == frame]:
        intake.outcome.faults.append(PeerFault(author, waiting.pop(key)[0]))
    if not waiting:
        del intake.settlement.pending[author]


def _endorsed(intake: _Intake, place: EntryPosition, ref: VoteRef, entry: Endorse) -> None:
    unit = intake.settlement.unit(entry.unit)
    mine = unit.endorsed.setdefault(intake.author, [])
    earlier = next((each for each in mine if each.attempt == entry.attempt), None)
    if earlier is not None:
        same_incarnation = earlier.place.incarnation == place.incarnation
        if earlier.digest != entry.digest and same_incarnation:
            intake.outcome.faults.append(PeerFault(intake.author, earlier.place))
    elif len(mine) < ATTEMPTS_A_PEER:
        mine.append(Endorsement(entry.attempt, entry.digest, entry.own, ref, place))
        mine.sort(key=lambda each: each.attempt)
        intake.changed[entry.unit] = True


def _failed(intake: _Intake, entry: Failure, own: bool) -> bool:
    """Take in a failure report; return whether it has a claim."""
    settlement, author = intake.settlement, intake.author
    if not _granted(settlement, author, entry.unit, own):
        return False
    unit = settlement.unit(entry.unit)
    budget.executed(settlement, author, entry.unit)
    settlement.leases.release(author, entry.unit)
    fresh = author not in unit.commits and author not in unit.failures
    if fresh and settlement.eligible_at(entry.unit, author, intake.now) <= intake.now:
        unit.failures[author] = entry.reason
        settlement.failed_by.setdefault(author, {})[entry.unit] = True
        intake.changed[entry.unit] = True
    return True
