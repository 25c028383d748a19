"""The state of one unit: commitments, votes, endorsements and failures.

There may be a million of each, and none is part of a reference cycle. They are hidden from the
garbage collector (``gc=False``, tuples instead of lists), which would otherwise spend a seventh of
a node's time traversing them.
"""

import msgspec

from p2pfleet.core.model.ids import Digest, FrameHash, Millis, PeerId
from p2pfleet.core.state.voting.unit_states import FINAL, UnitState
from p2pfleet.core.wire.messages import Certificate, VoteRef

ATTEMPT_MAX = 255
ATTEMPTS_A_PEER = 8


class EntryPosition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A frame's position in its author's sequence for one shard."""

    incarnation: int
    sequence: int
    shard: int = 0


class Committed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A commitment, its position, and when it was seen and starts to count (monotonic clock)."""

    attempt: int
    frame: FrameHash
    index: int
    item: int
    commitment: bytes
    seen: Millis
    counts_from: Millis


class Vote(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A revealed commitment. ``seen`` are the frames whose commitments its author held."""

    attempt: int
    digest: Digest
    length: int
    ref: VoteRef
    commit: FrameHash
    seen: tuple[FrameHash, ...]
    seed: bytes
    commitment: bytes
    counts_from: Millis
    place: EntryPosition


class Endorsement(msgspec.Struct, frozen=True, array_like=True):
    """A peer's endorsement, at ``ref``, of ``digest`` as equivalent to its ``own`` reveal."""

    attempt: int
    digest: Digest
    own: VoteRef
    ref: VoteRef
    place: EntryPosition = EntryPosition(0, 0)


class Unit(msgspec.Struct, gc=False):
    """One unit, whose ``state`` follows ``unit_states``.

    - ``commits``, ``votes``, ``endorsed``: by peer, in order of attempts.
    - ``unrevealed``: each peer's last commitment, until it is revealed.
    - ``attempt``: the attempt for a new commitment: the first that is not in ``revealed``.
    - ``opened``: whether each (peer, attempt)'s commitment matched the output.
    - ``voters_for``, ``votes_for``: the voters for the ``leading`` result, and their checks.
    - ``votes_apart``: the checks of peers that agree but are outside the closed set.
    - ``votes_against``: the checks of the voters for each other result.
    - ``asked``: the total replicas that the publisher wants; ``used``: those counted against
      ``replicas_max`` at the last decision.
    """

    state: UnitState = "open"
    attempt: int = 0
    revealed: tuple[int, ...] = ()
    asked: int = 0
    used: int = 0
    commits: dict[PeerId, tuple[Committed, ...]] = {}
    unrevealed: dict[PeerId, Committed] = {}
    votes: dict[PeerId, tuple[Vote, ...]] = {}
    endorsed: dict[PeerId, list[Endorsement]] = {}
    failures: dict[PeerId, str] = {}
    opened: dict[tuple[PeerId, int], bool] = {}
    leading: Digest | None = None
    voters_for: tuple[PeerId, ...] = ()
    votes_for: tuple[int, ...] = ()
    votes_apart: tuple[int, ...] = ()
    votes_against: tuple[tuple[int, ...], ...] = ()
    latest_vote: Millis = Millis(0)
    certificate: Certificate | None = None
    audit: tuple[Digest, VoteRef] | None = None
    reason: str = ""

    @property
    def replicas(self) -> int:
        """The number of peers that voted or reported a failure."""
        if not self.failures:
            return len(self.votes)
        return len(self.votes) + sum(peer not in self.votes for peer in self.failures)

    @property
    def final(self) -> bool:
        return self.state in FINAL

    def vote(self, peer: PeerId, attempt: int) -> Vote | None:
        """Return a peer's vote in an attempt."""
        for vote in self.votes.get(peer, ()):
            if vote.attempt == attempt:
                return vote
        return None

    def counting(self, peer: PeerId) -> bool:
        """Whether the peer has a vote for its first answer whose commitment is not known false."""
        votes = self.votes.get(peer, ())
        return any(
            self.opened.get((peer, vote.attempt)) is not False
            for vote in votes
            if vote.digest == votes[0].digest
        )

    def last_vote(self, peer: PeerId) -> Vote | None:
        votes = self.votes.get(peer)
        return votes[-1] if votes else None

    def waiting(self, peer: PeerId) -> Committed | None:
        """Return a peer's last commitment, if it is unrevealed."""
        return self.unrevealed.get(peer)

    def revealing(self, peer: PeerId) -> None:
        """Update ``unrevealed`` after a peer's commitments or votes changed."""
        commits = self.commits.get(peer)
        if commits and (peer not in self.votes or self.vote(peer, commits[-1].attempt) is None):
            self.unrevealed[peer] = commits[-1]
        else:
            self.unrevealed.pop(peer, None)
            if not self.unrevealed:
                self.unrevealed.clear()  # frees the hash table

    def holders(self, digest: Digest) -> list[tuple[PeerId, int]]:
        """Return (peer, length) for each peer whose first answer is ``digest``, sorted."""
        return sorted(
            (peer, vote.length)
            for peer, votes in self.votes.items()
            for vote in votes[:1]
            if vote.digest == digest
        )


PRUNED = Unit("settled")
"""Stands for every settled unit that the publisher has dropped from memory. It never changes."""
