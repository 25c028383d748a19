"""Anti-entropy for the frames of one job: when to send a summary, and to whom.

Authors send their own frames. Summaries repair losses and bring new peers up to date.
"""

from collections.abc import Sequence
from typing import Protocol

import msgspec

from p2pfleet.core.effects import Effect, Send
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.shards import reporters
from p2pfleet.core.state.job.frames import REPLY_FRAMES_MAX, FrameLog
from p2pfleet.core.state.job.participants import Participants
from p2pfleet.core.state.job.shards import Shards
from p2pfleet.core.state.publisher.publisher import Publisher
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.messages import DIRECT_MAX, FramesSummary, Manifest
from p2pfleet.core.wire.verified import VerifiedFrame

SUMMARY_MS = 2_500
DONE_SUMMARY_MS = 10_000
VISITED_SUMMARY_MS = 5_000
ASK_ANOTHER_MS = 2_000  # by then the first peer has answered
ASK_BACK_MS = 600  # the other side answers every half second
COMPLETE_EVERY = 4  # requests; the others leave out connected authors
BACKOFF_MAX = 16
REPEATED_FREE = 16  # plus half of the new frames, since votes are forwarded in a ring
SHARDS_A_ROUND = 8
HELD_TOLD = 64


class JobView(Protocol):
    """The part of a ``Job`` that :class:`FrameSync` reads."""

    settlement: Settlement
    logs: dict[int, FrameLog]
    participants: Participants
    publisher: Publisher | None

    @property
    def manifest(self) -> Manifest: ...
    @property
    def shards(self) -> Shards: ...
    @property
    def oversees(self) -> bool: ...
    def log(self, shard: int) -> FrameLog: ...
    def takes(self, shard: int) -> bool: ...
    def summary(
        self, shard: int, whole: bool = ..., direct: tuple[PeerId, ...] = ...
    ) -> FramesSummary: ...


class FrameSync(msgspec.Struct):
    """The schedule of a job's summaries.

    Attributes:
        due_at: When to call :meth:`periodic`. Before ``round_at`` that only asks those in ``more``.
        cursor: The number of the next round, which picks the peers to ask.
        told_at: By peer and shard, when :meth:`tell` last sent a summary.
        asked_at: By shard, the last request for all missing frames; ``questions`` counts them.
        passed: By shard, the frames since then that came from others than their authors.
        more: By shard, a peer whose answer was full, so that it has more.
        untold: The shards that the publisher does not know yet that this node serves.
        named: By shard, the peers that the publisher last named, and whom it told.
        fresh: The new frames since the last round; ``repeated`` counts the others.
        patience: The back-off factor of all pauses.
    """

    due_at: Millis | None = None
    cursor: int = 0
    round_at: Millis = Millis(0)
    told_at: dict[tuple[PeerId, int], Millis] = {}
    asked_at: dict[int, Millis] = {}
    questions: dict[int, int] = {}
    passed: dict[int, int] = {}
    more: dict[int, PeerId] = {}
    untold: dict[int, bool] = {}
    named: dict[int, tuple[tuple[PeerId, ...], ...]] = {}
    fresh: int = 0
    repeated: int = 0
    patience: int = 1

    def introduce(self, job: JobView, peers: tuple[PeerId, ...], now: Millis) -> list[Effect]:
        """Send new peers a summary of each served shard, and the publisher one of each kept one.

        The publisher of several shards waits for the peers' summaries instead.
        """
        if not peers or (job.publisher is not None and job.manifest.shards > 1):
            return []
        effects: list[Effect] = []
        for shard in job.shards.served:
            effects.extend(self._ask(job, shard, peers, now))
        publisher = job.manifest.publisher
        if publisher in peers:
            kept = [shard for shard in job.logs if shard not in job.shards.served]
            for shard in kept[-HELD_TOLD:]:
                effects.append(Send((publisher,), job.summary(shard, whole=False)))
        return effects

    def arrive(
        self, job: JobView, shard: int, here: tuple[PeerId, ...], now: Millis
    ) -> list[Effect]:
        """Ask each member of a newly served shard for its own frames, and one for all the rest."""
        self.untold[shard] = True
        mates = [peer for peer in here if peer in job.shards.members.get(shard, {})]
        first = reporters(job.manifest.salt, shard, mates)[:1]
        peers = (*first, *(peer for peer in mates if peer not in first)) or here
        if not peers:
            return []
        self.asked_at.pop(shard, None)
        return self._ask(job, shard, peers, now)

    def periodic(self, job: JobView, here: Sequence[PeerId], now: Millis) -> list[Effect]:
        """Send one peer of each served shard a summary, in rotation, so no frame stays lost.

        The publisher or a host of several shards rotates through those that a connected peer has.
        """
        effects = self._ask_for_more(job, here, now)
        if self.round_at > now:
            self.due_at = self.round_at
            return effects
        cursor, self.cursor = self.cursor, self.cursor + 1
        self._adjust_backoff()
        if job.oversees and job.manifest.shards > 1:
            self.due_at = self.round_at = Millis(now + VISITED_SUMMARY_MS * self.patience)
            everywhere = range(job.manifest.shards) if job.shards.hosts else ()
            unfinished = (shard for shard in everywhere if not job.settlement.all_final(shard))
            near = sorted({*job.shards.members, *job.shards.holders, *unfinished})
            count = min(SHARDS_A_ROUND, len(near))
            for step in range(count):
                shard = near[(cursor * count + step) % len(near)]
                group = job.shards.having(shard)
                whom = sorted(group)[cursor % len(group)]
                if whom in here:
                    effects.extend(self._ask_for_all(job, shard, whom, now))
                effects.extend(self._ask_hosts(job, shard, here, whom))
            return effects if job.publisher is None else effects + self._name_members(job, here)
        open_ones = [shard for shard in job.shards.served if job.settlement.undecided(shard)]
        pause = (SUMMARY_MS if open_ones else DONE_SUMMARY_MS) * self.patience
        self.due_at = self.round_at = Millis(now + pause)
        publisher = job.manifest.publisher
        if publisher in here:
            for shard in [one for one in self.untold if one in job.shards.served]:
                effects.append(Send((publisher,), job.summary(shard, whole=False)))
            self.untold.clear()
        for shard in job.shards.served:
            others = job.participants.mates(shard, here)
            if others:
                whom = others[cursor % len(others)]
                effects.extend(self._ask_for_all(job, shard, whom, now))
                effects.extend(self._ask_hosts(job, shard, here, whom))
        return effects

    def _ask_hosts(
        self, job: JobView, shard: int, here: Sequence[PeerId], asked: PeerId
    ) -> list[Effect]:
        """As a host, ask the other hosts in every round: they may have other volunteers."""
        hosts = job.participants.hosts if job.oversees and job.publisher is None else ()
        others = tuple(peer for peer in hosts if peer != asked and peer in here)
        return [Send(others, job.summary(shard))] if others else []

    def _name_members(self, job: JobView, here: Sequence[PeerId]) -> list[Effect]:
        """As the publisher, tell aggregators whose outputs they need not collect, if that is new.

        Where most volunteers are not connected, connections do not last, and none is named.
        """
        effects: list[Effect] = []
        lasting = len(job.settlement.answered) <= 2 * len(here)
        for shard, members in sorted(job.shards.members.items()) if job.shards.overdue_ms else ():
            first = tuple(sorted(reporters(job.manifest.salt, shard, members)))
            named = tuple(sorted(job.shards.having(shard))[:DIRECT_MAX]) if lasting else ()
            before, self.named[shard] = self.named.get(shard, ((),)), (named, first)
            if (named, first) != before and (named or before[0]):
                named = named or (job.manifest.publisher,)  # an empty list would change nothing
                effects.append(Send(first, job.summary(shard, False, named)))
        return effects

    def tell(
        self, job: JobView, peer: PeerId, shard: int, now: Millis, whole: bool = True
    ) -> list[Effect]:
        """Send a peer the summary of a shard, unless it has just had one."""
        pause = ASK_BACK_MS * self.patience
        if now - self.told_at.get((peer, shard), -pause) < pause:
            return []
        self.told_at[peer, shard] = now
        if not whole:
            return self._ask(job, shard, (peer,), now)
        return self._ask_for_all(job, shard, peer, now)

    def ask_back(
        self, job: JobView, source: PeerId, frame: VerifiedFrame, now: Millis
    ) -> list[Effect]:
        """Ask the sender at once if a frame reveals a gap in its author's sequence.

        Claims and votes that arrive seconds late cost everybody executions.
        """
        shard = frame.frame.shard
        ahead = job.log(shard).ahead
        if not ahead or (frame.author, frame.frame.incarnation) not in ahead:
            return []
        return self.tell(job, source, shard, now, whole=False)

    def heard(self, new: bool) -> None:
        """Count a received frame as new or repeated."""
        if new:
            self.fresh += 1
        else:
            self.repeated += 1

    def passed_on(self, source: PeerId, shard: int, now: Millis) -> None:
        """Count a relayed frame; after a full answer, ask its source again as soon as it may."""
        count = self.passed[shard] = self.passed.get(shard, 0) + 1
        if count == REPLY_FRAMES_MAX:
            self.more[shard] = source
            soon = Millis(max(now, self.asked_at.get(shard, now) + ASK_BACK_MS))
            self.due_at = soon if self.due_at is None else min(self.due_at, soon)

    def behind(self, shard: int) -> bool:
        """Whether the last answer for a shard was full, so that more frames are missing."""
        return self.passed.get(shard, 0) >= REPLY_FRAMES_MAX

    def left(self, peer: PeerId) -> None:
        """Forget a peer that has disconnected."""
        self.told_at = {key: at for key, at in self.told_at.items() if key[0] != peer}

    def _ask(
        self, job: JobView, shard: int, peers: tuple[PeerId, ...], now: Millis
    ) -> list[Effect]:
        """Send peers a summary, and ask at most one of them for all missing frames.

        All would send the same frames, so none is asked if another just was.
        """
        effects: list[Effect] = []
        pause = ASK_ANOTHER_MS * self.patience
        if now - self.asked_at.get(shard, -pause) >= pause:
            having = job.shards.having(shard)
            known = [peer for peer in peers if job.manifest.shards == 1 or peer in having]
            for peer in known[:1]:
                effects.extend(self._ask_for_all(job, shard, peer, now))
                peers = tuple(one for one in peers if one != peer)
        if peers:
            effects.append(Send(peers, job.summary(shard, whole=False)))
        return effects

    def _ask_for_all(self, job: JobView, shard: int, peer: PeerId, now: Millis) -> list[Effect]:
        """Ask a peer for all missing frames, usually except those of connected authors.

        These send their own frames, so theirs are probably in flight. Every ``COMPLETE_EVERY``-th
        request includes them, in case they were lost.
        """
        self.asked_at[shard] = now
        self.passed.pop(shard, None)
        number = self.questions[shard] = self.questions.get(shard, 0) + 1
        direct: tuple[PeerId, ...] = ()
        if number % COMPLETE_EVERY:
            one = job.manifest.shards == 1
            near = job.participants.peers if one else job.shards.members.get(shard, {})
            direct = tuple(sorted([other for other in near if other != peer]))[:DIRECT_MAX]
        return [Send((peer,), job.summary(shard, True, direct))]

    def _ask_for_more(self, job: JobView, here: Sequence[PeerId], now: Millis) -> list[Effect]:
        effects: list[Effect] = []
        for shard, peer in self.more.items():
            if peer in here and job.takes(shard):
                effects.extend(self._ask_for_all(job, shard, peer, now))
        self.more.clear()
        return effects

    def _adjust_backoff(self) -> None:
        """Back off while most arriving frames are duplicates.

        On slow links the missing frames are in flight, and asking again delays them further.
        """
        if self.repeated > REPEATED_FREE + self.fresh // 2:
            self.patience = min(2 * self.patience, BACKOFF_MAX)
        elif self.patience > 1:
            self.patience -= 1
        self.fresh = self.repeated = 0
