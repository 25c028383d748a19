"""An index of the stored frames of one shard, from which peers find what the other lacks."""

from bisect import bisect_right
from collections.abc import Collection

import msgspec

from p2pfleet.core.effects import SendFrames
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.rules.admission import weight
from p2pfleet.core.wire.messages import AuthorPosition
from p2pfleet.core.wire.verified import VerifiedFrame

AHEAD_MAX = 1024
RENEWALS_MAX = 1_000_000
AUTHORS_MAX = 1024
LIVES_FREE = 768
LIVES_FEW = 8
REPLY_FRAMES_MAX = 128
DELIVERY_FRAMES_MAX = 768
"""The answer to a publisher whose aggregators are connected only for a moment."""
LEASE_ENTRIES_MAX = 128
CROWD_ENTRIES = 65_536
CROWD_A_UNIT = 128
CROWD_RENEWS = 24
CROWD_SHARES = 64
CROWD_SHARES_CONNECTED = 16
MARK_BYTES = 8


class FrameLog(msgspec.Struct):
    """The stored frames by (author, incarnation): all below ``next``, and those in ``ahead``.

    Attributes:
        entries: The weighted number of entries by author; ``written`` is their sum.
        marks: The first bytes of each frame's hash, by sequence number.
        cursor: The last (author, incarnation) of an answer that was cut short.
    """

    job: JobId
    shard: int = 0
    next: dict[tuple[PeerId, int], int] = {}
    ahead: dict[tuple[PeerId, int], list[int]] = {}
    entries: dict[PeerId, int] = {}
    written: int = 0
    marks: dict[tuple[PeerId, int], dict[int, bytes]] = {}
    cursor: tuple[PeerId, int] | None = None

    def differs(self, frame: VerifiedFrame) -> bool:
        """Whether another frame of the same number is here already."""
        body = frame.frame
        mark = self.marks.get((body.author, body.incarnation), {}).get(body.sequence)
        return mark is not None and mark != frame.hash[:MARK_BYTES]

    def admit(
        self,
        verified: VerifiedFrame,
        units: int,
        leases: int = 0,
        bounded: bool = True,
        connected: bool = False,
        publisher: bool = False,
    ) -> str | None:
        """Add a frame to the log; return the reason if it is refused.

        An author's entries, Keep entries included, are limited to what the ``units`` can need
        (claims, releases, and a few attempts each), plus renewals for the ``leases`` that the job
        has lasted. Once all authors together exceed what honest ones write, only those that have
        written little go on. Own frames and restored ones are not ``bounded``.

        One peer can relay frames of any number of keys, but connections are scarce. So the limits
        that all authors share do not shut out a ``connected`` author or the ``publisher``.
        """
        frame = verified.frame
        key = (frame.author, frame.incarnation)
        known = self.next.get(key)
        position = known or 0
        ahead = self.ahead.get(key) or []
        if frame.sequence < position or frame.sequence in ahead:
            return "a frame of this number is here already"
        if frame.sequence - position > AHEAD_MAX or len(ahead) >= AHEAD_MAX:
            return "too far ahead of what is here"
        shared = bounded and not publisher
        if known is None and shared and not connected and len(self.next) >= AUTHORS_MAX:
            return "too many authors"
        if known is None and bounded and self._begins_too_often(frame.author, publisher):
            return "its author has begun anew too often"
        more = sum(map(weight, frame.entries))
        count = self.entries.get(frame.author, 0) + more
        renewals = min(LEASE_ENTRIES_MAX * leases, RENEWALS_MAX)
        allowed = 256 + 24 * units + renewals
        if bounded and count > allowed:
            return "its author has written more than this job can need"
        crowd = CROWD_ENTRIES + CROWD_A_UNIT * units + CROWD_RENEWS * renewals
        share = crowd // (CROWD_SHARES_CONNECTED if connected else CROWD_SHARES)
        if shared and self.written > crowd and count > share:
            return "too much is written about this job, and much of it by its author"
        self.entries[frame.author] = count
        self.written += more
        self.marks.setdefault(key, {})[frame.sequence] = verified.hash[:MARK_BYTES]
        if frame.sequence == position:
            position += 1
            while position in ahead:
                ahead.remove(position)
                position += 1
        else:
            ahead.append(frame.sequence)
        self.next[key] = position
        if ahead:
            self.ahead[key] = ahead
        elif self.ahead:
            self.ahead.pop(key, None)
        return None

    def _begins_too_often(self, author: PeerId, publisher: bool) -> bool:
        """Whether an author has too many incarnations for a nearly full log.

        Incarnations cost nothing, so one key could otherwise shut out all later authors.
        """
        if len(self.next) < LIVES_FREE:
            return False
        lives = sum([other == author for other, _ in self.next])
        return lives >= (LIVES_FREE if publisher else LIVES_FEW)

    def positions(self) -> tuple[AuthorPosition, ...]:
        """Return the positions for a summary, sorted: the highest ones if not all of them fit."""
        rows = sorted(self.next.items())
        if len(rows) > AUTHORS_MAX:
            rows = sorted(sorted(rows, key=lambda row: -row[1])[:AUTHORS_MAX])
        return tuple(AuthorPosition(*key, position) for key, position in rows)

    def missing(
        self,
        peer: PeerId,
        theirs: tuple[AuthorPosition, ...],
        only: PeerId | None = None,
        without: Collection[PeerId] = (),
        most: int = REPLY_FRAMES_MAX,
    ) -> list[SendFrames]:
        """Send ``most`` frames that ``peer`` lacks, of ``only`` one author or ``without`` some.

        The peer's own frames are included, since a restored backup loses some. After a full answer
        the next one starts at the following author: frames that the asker refuses would otherwise
        fill every answer.
        """
        have = {(item.author, item.incarnation): item.next_sequence for item in theirs}
        replies: list[SendFrames] = []
        room = most
        keys = sorted(self.next)
        start = 0 if self.cursor is None else bisect_right(keys, self.cursor)
        for author, incarnation in keys[start:] + keys[:start]:
            position = self.next[author, incarnation]
            if author in without or (only is not None and author != only):
                continue
            first = have.get((author, incarnation), 0)
            end = min(position, first + room)
            if first >= end:
                continue
            room -= end - first
            found = SendFrames(peer, self.job, author, incarnation, first, end, self.shard)
            replies.append(found)
            if room <= 0:
                if only is None:
                    self.cursor = (author, incarnation)
                break
        return replies
