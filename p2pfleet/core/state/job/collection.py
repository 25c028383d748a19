"""The publisher's record of collecting the results of a halted job."""

import msgspec

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.wire.messages import AuthorPosition


class Collection(msgspec.Struct):
    """What the publisher of a halted job has heard from the peers that hold its results.

    Attributes:
        since: When the job was halted, or its holders were last out of reach or sending in bulk.
        reached_at: When it was halted, or its holders were last within reach.
        busy_at: When outputs were last on their way, or being checked.
        ask_at: When to repeat the Halt to the holders.
        summaries: By peer and shard, the frames that the peer has listed since the last vote.
        votes: The number of votes at that time.
        answered_at: When a host last listed its frames.
        is_unanswered: The hosts are connected, but have been silent for too long.
        alone_at: When this node last had no peer.
        is_deserted: It has expired, has no host, and its volunteers have had the time to connect.
        obstacle: Why the collection cannot go on; empty while it can.
    """

    since: Millis
    reached_at: Millis
    busy_at: Millis
    ask_at: Millis
    summaries: dict[PeerId, dict[int, tuple[AuthorPosition, ...]]] = {}
    votes: int = 0
    answered_at: Millis | None = None
    is_unanswered: bool = False
    alone_at: Millis = Millis(0)
    is_deserted: bool = False
    obstacle: str = ""
