"""Certification of units, and verification of certificates (``protocol/certificates.md``).

A result is certified when its votes satisfy the job's stop rule. Votes for a result count together
only if they are *closed*: within one attempt, each voter had seen the commitments of all the others
before revealing, so none could copy the answer. Every vote counts against other results.

A fixed quorum needs ``quorum`` votes, plus one for each vote that another result has beyond
``quorum - 1``. Under ``QuorumOrOwn``, a vote of the publisher's own machines counts ``quorum``
times. A confidence rule uses the joint credibility of ``credibility.reaches``; voters missing from
the trust snapshot count for a result at most as often as known voters do.
"""

import hashlib
import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from fractions import Fraction
from functools import lru_cache
from itertools import combinations

import msgspec

from p2pfleet.core.model.ids import Digest, FrameHash, JobId, PeerId
from p2pfleet.core.model.job import (
    OWN_MACHINE_CHECKS,
    Confidence,
    Exact,
    FixedQuorum,
    QuorumOrOwn,
    StopRule,
)
from p2pfleet.core.rules import commitment, credibility
from p2pfleet.core.wire.messages import (
    Audit,
    Certificate,
    Commit,
    CommitItem,
    Endorse,
    Frame,
    Manifest,
    Reveal,
    Snapshot,
    VoteRef,
)
from p2pfleet.core.wire.verified import VerifiedFrame, VerifiedSnapshot

VOTES_MAX = 64


class Ballot(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One vote for ``digest``: a reveal or an endorsement, at the entry ``ref``.

    ``checks`` is the author's count in the trust snapshot. ``commit`` is the frame of its
    commitment, and ``seen`` are the frames whose commitments it held when it revealed.
    """

    peer: PeerId
    digest: Digest
    checks: int
    attempt: int
    commit: FrameHash
    seen: tuple[FrameHash, ...]
    ref: VoteRef


def together(one: Ballot, two: Ballot) -> bool:
    """Whether two votes count together: their attempts differ, or each saw the other's commit."""
    return one.attempt != two.attempt or (one.commit in two.seen and two.commit in one.seen)


def closed(ballots: Sequence[Ballot]) -> list[Ballot]:
    """Select a closed set with one ballot per peer: by attempt, then most checks, then key.

    A greedy choice suffices: votes are few, and a peer left out commits again in the next attempt.
    """
    if len(ballots) < 2:
        return list(ballots)
    chosen: dict[PeerId, Ballot] = {}
    for ballot in sorted(ballots, key=lambda each: (each.attempt, -each.checks, each.peer)):
        if ballot.peer in chosen:
            continue
        for other in chosen.values():
            if other.attempt == ballot.attempt and not together(ballot, other):
                break
        else:
            chosen[ballot.peer] = ballot
    return list(chosen.values())[:VOTES_MAX]


def counted(votes: Sequence[int], snapshot: bool) -> list[int]:
    """Return the checks of the voters that count; a snapshot caps newcomers at the known ones."""
    known = sorted((checks for checks in votes if checks), reverse=True)
    newcomers = len(votes) - len(known)
    return known + [0] * credibility.countable_newcomers(len(known), newcomers, snapshot=snapshot)


def _count(stop: FixedQuorum, votes: Sequence[int]) -> int:
    """Return how many votes these voters cast under a fixed quorum."""
    own = votes.count(OWN_MACHINE_CHECKS) if isinstance(stop, QuorumOrOwn) else 0
    return len(votes) + own * (stop.quorum - 1)


@lru_cache(maxsize=4_096)
def _fulfilled(
    stop: StopRule, votes: tuple[int, ...], against: tuple[tuple[int, ...], ...]
) -> bool:
    if isinstance(stop, FixedQuorum):
        second = max((_count(stop, group) for group in against), default=0)
        return _count(stop, votes) >= stop.quorum + max(0, second - stop.quorum + 1)
    groups: dict[int, tuple[int, ...]] = dict(enumerate(against, 1))
    if not votes or sum(map(len, against)) + len(votes) > credibility.VOTERS_MAX:
        return False
    groups[0] = votes
    return credibility.reaches(groups, 0, stop.faulty_ppm, stop.error_ppb)


def holds(
    stop: StopRule, votes: Sequence[int], against: Sequence[Sequence[int]], snapshot: bool
) -> bool:
    """Whether the votes for one result satisfy the stop rule.

    ``votes`` are its voters' checks, and ``against`` those for each other result. With a trust
    ``snapshot``, newcomers are capped.
    """
    return _holds(stop, tuple(votes), tuple(map(tuple, against)) if against else (), snapshot)


@lru_cache(maxsize=4_096)
def _holds(
    stop: StopRule, votes: Sequence[int], against: tuple[tuple[int, ...], ...], snapshot: bool
) -> bool:
    if isinstance(stop, Confidence):
        votes = counted(votes, snapshot)
    return _fulfilled(
        stop, tuple(sorted(votes)), tuple(sorted(tuple(sorted(group)) for group in against))
    )


@lru_cache(maxsize=4_096)
def _missing(
    stop: StopRule,
    votes: tuple[int, ...],
    against: tuple[tuple[int, ...], ...],
    checks: int,
    snapshot: bool,
) -> int:
    for more in range(stop.replicas_max + 1):
        if holds(stop, (*votes, *[checks] * more), against, snapshot):
            return more
    return stop.replicas_max


def missing(
    stop: StopRule,
    votes: Sequence[int],
    against: Sequence[Sequence[int]],
    checks: int,
    snapshot: bool,
) -> int:
    """Return how many more votes, each by a peer with ``checks``, would certify a result."""
    return _missing(
        stop, tuple(votes), tuple(map(tuple, against)) if against else (), checks, snapshot
    )


def tie_break(salt: bytes, unit: int, digest: Digest) -> bytes:
    """Return the hash that orders results of equal weight, lowest first."""
    return hashlib.sha256(salt + unit.to_bytes(8, "big") + digest).digest()


class Candidate(msgspec.Struct, frozen=True, gc=False):
    """One result of a unit, with the closed set of votes for it and the votes against it."""

    digest: Digest
    votes: tuple[Ballot, ...]
    against: tuple[Ballot, ...]

    @property
    def checks(self) -> tuple[int, ...]:
        """The checks of its voters."""
        return tuple([ballot.checks for ballot in self.votes])

    @property
    def others(self) -> list[list[int]]:
        """The checks of the voters for each other result."""
        if not self.against:
            return []
        groups: dict[Digest, list[int]] = {}
        for ballot in self.against:
            groups.setdefault(ballot.digest, []).append(ballot.checks)
        return [groups[digest] for digest in sorted(groups)]

    def holds(self, stop: StopRule, snapshot: bool) -> bool:
        """Whether these votes certify the result."""
        return holds(stop, self.checks, self.others, snapshot)


def candidate(digest: Digest, ballots: Sequence[Ballot]) -> Candidate:
    """Split all ballots on a unit into those for ``digest`` and those against it.

    A peer supports ``digest`` if any of its ballots does; otherwise its last one counts against.
    """
    mine = [ballot for ballot in ballots if ballot.digest == digest]
    votes = closed(mine)
    if len(mine) == len(ballots):
        return Candidate(digest, tuple(votes), ())
    support = {ballot.peer for ballot in mine}
    against: dict[PeerId, Ballot] = {}
    for ballot in ballots:
        earlier = against.get(ballot.peer)
        if ballot.peer not in support and (earlier is None or earlier.attempt <= ballot.attempt):
            against[ballot.peer] = ballot
    ranked = sorted(against.values(), key=lambda each: (-each.checks, each.peer))[:VOTES_MAX]
    return Candidate(digest, tuple(votes), tuple(ranked))


def weight(stop: StopRule, votes: Sequence[int]) -> Fraction:
    """Return the weight of a result's votes: their number, or the product of their odds."""
    if isinstance(stop, FixedQuorum):
        return Fraction(_count(stop, votes))
    return _product(tuple(votes), stop.faulty_ppm) if votes else Fraction(0)


@lru_cache(maxsize=4_096)
def _product(votes: tuple[int, ...], faulty_ppm: int) -> Fraction:
    return math.prod((credibility.odds(k, faulty_ppm) for k in votes), start=Fraction(1))


def ranking(ballots: Sequence[Ballot], stop: StopRule, salt: bytes, unit: int) -> list[Candidate]:
    """Rank a unit's results by weight, then by hash. The first is the unit's representative."""
    if len(ballots) == 1:
        return [Candidate(ballots[0].digest, tuple(ballots), ())]
    digests = {ballot.digest: True for ballot in ballots}
    if len(digests) < 2:  # by far the most frequent
        return [Candidate(digest, tuple(closed(ballots)), ()) for digest in digests]
    candidates = [candidate(digest, ballots) for digest in digests]
    return sorted(
        candidates,
        key=lambda each: (-weight(stop, each.checks), tie_break(salt, unit, each.digest)),
    )


# ---- offline verification -------------------------------------------------------------------


class _Invalid(Exception):
    """Carries the reason why a certificate is invalid."""


def check_certificate(
    manifest: Manifest,
    job: JobId,
    certificate: Certificate,
    frames: Mapping[FrameHash, VerifiedFrame],
    snapshots: Mapping[Digest, VerifiedSnapshot],
    output: bytes | None = None,
    trust: Snapshot | None = None,
) -> str | None:
    """Return why ``certificate`` is invalid, or ``None``. Needs no network or clock.

    ``frames`` and ``snapshots`` are keyed by hash. With ``output``, the commitments of the voters
    that revealed its digest are opened too. ``trust`` replaces the certificate's trust snapshot
    with one of the verifier's choice.
    """
    try:
        _Verifier(manifest, job, certificate, frames, snapshots).check(output, trust)
    except _Invalid as error:
        return str(error)
    return None


def passed(snapshot: Snapshot | None, peer: PeerId) -> int:
    """Return a peer's checks in a trust snapshot; 0 for a newcomer."""
    records = () if snapshot is None else snapshot.records
    place = bisect_left(records, peer, key=lambda each: each.peer)
    if place < len(records) and records[place].peer == peer:
        return records[place].checks
    return 0


def matches(commit: Commit, reveal: Reveal) -> str:
    """Return why a reveal's seed or units do not match its Commit; empty if they do.

    The commitments themselves can be checked only with the outputs' bytes.
    """
    if commitment.seed_hash(reveal.seed) != commit.seed_hash:
        return "the seed is not the one that was committed to"
    asked = [(item.unit, item.attempt) for item in commit.items]
    if [(item.unit, item.attempt) for item in reveal.items] != asked:
        return "other units are revealed than were committed to"
    return ""


class _Verifier(msgspec.Struct, frozen=True):
    """One certificate and the evidence for it. Every method raises :class:`_Invalid`."""

    manifest: Manifest
    job: JobId
    certificate: Certificate
    frames: Mapping[FrameHash, VerifiedFrame]
    snapshots: Mapping[Digest, VerifiedSnapshot]

    def check(self, output: bytes | None, trust: Snapshot | None) -> None:
        certificate = self.certificate
        if certificate.job != self.job:
            raise _Invalid("it belongs to another job")
        if not 0 <= certificate.unit < self.manifest.units:
            raise _Invalid(f"the job has no unit {certificate.unit}")
        snapshot = self._snapshot() if trust is None else trust
        votes = [self._ballot(ref, snapshot) for ref in certificate.votes]
        against = [self._ballot(ref, snapshot) for ref in certificate.against]
        if len({ballot.peer for ballot in votes + against}) != len(votes) + len(against):
            raise _Invalid("somebody votes twice")
        if any(ballot.digest != certificate.digest for ballot in votes):
            raise _Invalid("a vote is for something else")
        if any(ballot.digest == certificate.digest for ballot in against):
            raise _Invalid("what is listed against it is for it")
        if not all(together(*pair) for pair in combinations(votes, 2)):
            raise _Invalid("its votes are not closed: one was revealed before another was made")
        if output is not None:
            for ref in certificate.votes:
                self._open(ref, output)
        if certificate.audit is not None:
            self._check_audit(certificate.audit)
            return
        mine = Candidate(certificate.digest, tuple(votes), tuple(against))
        if not votes or not mine.holds(self.manifest.stop, snapshot is not None):
            raise _Invalid(
                f"{len(votes)} votes are not enough beside {len(against)} for other answers"
            )

    def _snapshot(self) -> Snapshot | None:
        if self.certificate.snapshot is None:
            if self.manifest.trust.snapshot is not None:
                raise _Invalid("it leaves the job's trust snapshot out")
            return None
        found = self.snapshots.get(self.certificate.snapshot)
        if found is None:
            raise _Invalid(f"trust snapshot {self.certificate.snapshot.hex()[:16]} is missing")
        snapshot, manifest = found.snapshot, self.manifest
        if (snapshot.network, snapshot.publisher) != (manifest.network, manifest.publisher):
            raise _Invalid("its trust snapshot is somebody else's")
        if snapshot.model_class != manifest.trust.model_class:
            raise _Invalid("its trust snapshot is for another class of models")
        return snapshot

    def _frame(self, name: FrameHash) -> Frame:
        found = self.frames.get(name)
        if found is None:
            raise _Invalid(f"frame {name.hex()[:16]} is missing")
        if found.frame.job != self.job or found.frame.network != self.manifest.network:
            raise _Invalid(f"frame {name.hex()[:16]} belongs to another job or network")
        return found.frame

    def _ballot(self, ref: VoteRef, snapshot: Snapshot | None) -> Ballot:
        where = f"entry {ref.index} of frame {ref.frame.hex()[:16]}"
        frame = self._frame(ref.frame)
        if frame.author == self.manifest.publisher:
            raise _Invalid("the publisher's own vote does not count")
        if ref.index >= len(frame.entries):
            raise _Invalid(f"{where} is not there")
        entry = frame.entries[ref.index]
        checks = passed(snapshot, frame.author)
        if isinstance(entry, Endorse):
            if isinstance(self.manifest.comparison, Exact):
                raise _Invalid(f"{where} endorses where results are compared byte for byte")
            if entry.unit != self.certificate.unit or entry.own == ref:
                raise _Invalid(f"{where} is about another unit")
            if ref.item:
                raise _Invalid(f"{where} has no item {ref.item}")
            own = self._frame(entry.own.frame)
            again = own.entries[entry.own.index] if entry.own.index < len(own.entries) else None
            if own.author != frame.author or not isinstance(again, Reveal):
                raise _Invalid(f"{where} endorses without an own result")
            mine = self._ballot(entry.own, snapshot)
            return msgspec.structs.replace(mine, digest=entry.digest, ref=ref)
        if not isinstance(entry, Reveal):
            raise _Invalid(f"{where} is no vote")
        if ref.item >= len(entry.items):
            raise _Invalid(f"{where} has no item {ref.item}")
        item = entry.items[ref.item]
        if item.unit != self.certificate.unit:
            raise _Invalid(f"{where} votes on another unit")
        self._committed(entry, ref.item, frame.author)
        return Ballot(
            frame.author, item.digest, checks, item.attempt, entry.commit, entry.seen, ref
        )

    def _committed(self, reveal: Reveal, number: int, author: PeerId) -> CommitItem:
        frame = self._frame(reveal.commit)
        if frame.author != author:
            raise _Invalid("somebody reveals another's commitment")
        entry = frame.entries[reveal.index] if reveal.index < len(frame.entries) else None
        if not isinstance(entry, Commit):
            raise _Invalid("a reveal without the commitment that it names")
        fault = matches(entry, reveal)
        if fault:
            raise _Invalid(f"a reveal contradicts its commitment: {fault}")
        return entry.items[number]

    def _open(self, ref: VoteRef, output: bytes) -> None:
        frame = self.frames[ref.frame].frame
        entry = frame.entries[ref.index]
        if not isinstance(entry, Reveal):
            return  # an endorser committed to its own, different output
        item = entry.items[ref.item]
        wanted = self._committed(entry, ref.item, frame.author).commitment
        made = commitment.commitment(
            self.manifest.network,
            self.job,
            item.unit,
            item.attempt,
            frame.author,
            entry.seed,
            output,
        )
        if made != wanted:
            raise _Invalid("a vote for it was committed to without its bytes")

    def _check_audit(self, ref: VoteRef) -> None:
        frame = self._frame(ref.frame)
        entry = frame.entries[ref.index] if ref.index < len(frame.entries) else None
        if frame.author != self.manifest.publisher or not isinstance(entry, Audit) or ref.item:
            raise _Invalid("what it names as the publisher's word is none")
        if (entry.unit, entry.digest) != (self.certificate.unit, self.certificate.digest):
            raise _Invalid("the publisher's word is about something else")
