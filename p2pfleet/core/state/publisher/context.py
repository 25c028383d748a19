"""Give the parts of the publisher's judge their view of the node and its peers."""

from collections.abc import Callable, Iterable, Sized

import msgspec

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.voting.settlement import Counts


class Context(msgspec.Struct, frozen=True):
    """The node's view during one round of a job.

    Attributes:
        numeric_class: The class that a peer declares; empty if it is not known.
        sources: Returns the peers that may have the job's inputs.
        checks: A peer's current record, which the trust snapshot follows only after a while.
        keeper_away: Returns whether a peer that keeps blobs of the job is not connected.
        undelivered: Returns the certified units whose output is overdue.
        late: Whether the job is halted, or its deadline has passed.
        volunteers: How many volunteers are connected.
        earned: The publisher's own checks of a peer.
        lost: Only in a halted job: returns the certified units whose output nobody delivers.
        own_gpu: The key of this machine's GPU.
    """

    me: PeerId
    now: Millis
    counts: Counts
    present: Callable[[PeerId], bool]
    numeric_class: Callable[[PeerId], bytes]
    sources: Callable[[], tuple[PeerId, ...]]
    checks: Callable[[PeerId], int]
    keeper_away: Callable[[], bool]
    undelivered: Callable[[], Iterable[int]] = tuple
    late: bool = False
    volunteers: int = 0
    earned: Callable[[PeerId], int] = lambda peer: 0
    lost: Callable[[], Sized] | None = None
    own_gpu: PeerId | None = None

    def is_foreign(self, peer: PeerId) -> bool:
        """Whether a peer declares another numeric class than this node's."""
        return self.numeric_class(peer) not in (b"", self.numeric_class(self.me))

    def proves_fault(self, peer: PeerId, verdict: str, any_class: bool) -> bool:
        """Whether a verdict against the publisher's own result shows that a voter is faulty.

        With ``any_class``, the job's results may depend on the numeric class without limit.
        """
        if verdict == "unavailable":  # within a class, other bytes are wrong; but a peer may leave
            return (
                bool(self.numeric_class(peer)) and self.present(peer) and not self.is_foreign(peer)
            )
        if verdict == "discrete" or (verdict == "different" and any_class):
            return not self.is_foreign(peer)
        return verdict in ("different", "malformed")
