"""Anti-entropy for the frames of one job: when to send a summary, and to whom.

Authors send their own frames. Summaries repair losses and bring new peers up to date.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import msgspec

from p2pfleet.core.effects import Effect, Send
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.shards import reporters
from p2pfleet.core.state.job.frames import REPLY_FRAMES_MAX, FrameLog
from p2pfleet.core.state.job.shards import Shards
from p2pfleet.core.state.publisher.publisher import Publisher
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.messages import DIRECT_MAX, FramesSummary, Manifest
from p2pfleet.core.wire.verified import VerifiedFrame

SUMMARY_MS = 2_500
DONE_SUMMARY_MS = 10_000
VISITED_SUMMARY_MS = 5_000
ASK_ANOTHER_MS = 2_000  # by then whoever was asked first has answered
ASK_BACK_MS = 600  # the other side answers every half second
COMPLETE_EVERY = 4  # questions; in the others those who are here are left out
BACKOFF_MAX = 16
REPEATED_FREE = 16  # beside half of what is new: votes are handed on in a ring
SHARDS_A_TURN = 8
HELD_TOLD = 64


class JobView(Protocol):
    """The part of a ``Job`` that :class:`FrameSync` reads."""

    settlement: Settlement
    shards: Shards
    logs: dict[int, FrameLog]
    participants: dict[PeerId, bool]
    publisher: Publisher | None

    @property
    def manifest(self) -> Manifest: ...
    def log(self, shard: int) -> FrameLog: ...
    def takes(self, shard: int) -> bool: ...
    def mates(self, shard: int, here: Sequence[PeerId]) -> tuple[PeerId, ...]: ...
    def summary(
        self, shard: int, whole: bool = ..., direct: tuple[PeerId, ...] = ...
    ) -> FramesSummary: ...


class FrameSync(msgspec.Struct):
    """When somebody was last told and asked, and what came of it.

    ``due_at`` is the next :meth:`in_turn`, the ``turn``-th; not before ``turn_at``, but for what
    ``more`` has: by shard, who has more than one answer held. ``told_at`` is by peer and shard;
    ``asked_at``, when somebody was last asked for all that is lacking, ``questions`` so far, and
    ``passed``, how many frames have come since then from others than their authors, are by shard.
    In ``untold`` ones the publisher does not know of this node yet.

    ``fresh`` and ``repeated`` are how many frames came since the last turn that were new, and that
    were not; turns come ``patience`` times as rarely.
    """

    due_at: Millis | None = None
    turn: int = 0
    turn_at: Millis = Millis(0)
    told_at: dict[tuple[PeerId, int], Millis] = {}
    asked_at: dict[int, Millis] = {}
    questions: dict[int, int] = {}
    passed: dict[int, int] = {}
    more: dict[int, PeerId] = {}
    untold: dict[int, bool] = {}
    fresh: int = 0
    repeated: int = 0
    patience: int = 1

    def introduce(self, job: JobView, peers: tuple[PeerId, ...], now: Millis) -> list[Effect]:
        """Tell peers that are new here which shards this node serves. The publisher waits to be
        told what a peer has; and it is told of all that is kept here."""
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
        """Begin to serve a shard: ask those who do for what they wrote, and one of them for the
        rest, which all of them have. The publisher hears of it soon."""
        self.untold[shard] = True
        mates = [peer for peer in here if peer in job.shards.members.get(shard, {})]
        first = reporters(job.manifest.salt, shard, mates)[:1]
        peers = (*first, *(peer for peer in mates if peer not in first)) or here
        if not peers:
            return []
        self.asked_at.pop(shard, None)
        return self._ask(job, shard, peers, now)

    def in_turn(self, job: JobView, here: Sequence[PeerId], now: Millis) -> list[Effect]:
        """Now and then, tell one of the others of each shard what is here, in turn, so that nothing
        stays lost; the publisher tells one of each shard that somebody here has."""
        effects = self._ask_for_more(job, here, now)
        if self.turn_at > now:
            self.due_at = self.turn_at
            return effects
        turn, self.turn = self.turn, self.turn + 1
        if job.publisher is not None and job.manifest.shards > 1:
            self.due_at = self.turn_at = Millis(now + VISITED_SUMMARY_MS)
            near = sorted({*job.shards.members, *job.shards.holders})
            count = min(SHARDS_A_TURN, len(near))
            for step in range(count):
                shard = near[(turn * count + step) % len(near)]
                group = job.shards.having(shard)
                whom = sorted(group)[turn % len(group)]
                if whom in here:
                    effects.extend(self._ask_for_all(job, shard, whom, now))
            return effects
        open_ones = [shard for shard in job.shards.served if job.settlement.undecided(shard)]
        self._adjust_backoff()
        pause = (SUMMARY_MS if open_ones else DONE_SUMMARY_MS) * self.patience
        self.due_at = self.turn_at = Millis(now + pause)
        publisher = job.manifest.publisher
        if publisher in here:
            for shard in [one for one in self.untold if one in job.shards.served]:
                effects.append(Send((publisher,), job.summary(shard, whole=False)))
            self.untold.clear()
        for shard in job.shards.served:
            others = job.mates(shard, here)
            if others:
                effects.extend(self._ask_for_all(job, shard, others[turn % len(others)], now))
        return effects

    def tell(
        self, job: JobView, peer: PeerId, shard: int, now: Millis, whole: bool = True
    ) -> list[Effect]:
        """Tell a peer what is here of a shard, unless that was done a moment ago."""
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
        """Something of the frame's author was lost on the way: ask whoever sent it, at once.

        Claims and votes that come seconds late cost everybody executions.
        """
        shard = frame.frame.shard
        ahead = job.log(shard).ahead
        if not ahead or (frame.author, frame.frame.incarnation) not in ahead:
            return []
        return self.tell(job, source, shard, now, whole=False)

    def heard(self, new: bool) -> None:
        """A frame came from somebody; whether it was new here."""
        if new:
            self.fresh += 1
        else:
            self.repeated += 1

    def passed_on(self, source: PeerId, shard: int, now: Millis) -> None:
        """A frame came from somebody who did not write it: after a whole answer of such, the same
        one has more, and is asked again as soon as it answers."""
        count = self.passed[shard] = self.passed.get(shard, 0) + 1
        if count == REPLY_FRAMES_MAX:
            self.more[shard] = source
            soon = Millis(max(now, self.asked_at.get(shard, now) + ASK_BACK_MS))
            self.due_at = soon if self.due_at is None else min(self.due_at, soon)

    def behind(self, shard: int) -> bool:
        """Whether whoever was asked last has more frames of a shard than it has sent."""
        return self.passed.get(shard, 0) >= REPLY_FRAMES_MAX

    def left(self, peer: PeerId) -> None:
        """``peer`` is not here any more."""
        self.told_at = {key: at for key, at in self.told_at.items() if key[0] != peer}

    def _ask(
        self, job: JobView, shard: int, peers: tuple[PeerId, ...], now: Millis
    ) -> list[Effect]:
        """Tell peers what is here of a shard; one of them that has its frames is asked for all that
        are lacking, unless another was a moment ago: all would send the same."""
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
        """But for what those who are here wrote: they send it themselves, and what seems to be
        lacking of it is on its way. Some may be lost: now and then the question is complete."""
        self.asked_at[shard] = now
        self.passed.pop(shard, None)
        number = self.questions[shard] = self.questions.get(shard, 0) + 1
        direct: tuple[PeerId, ...] = ()
        if number % COMPLETE_EVERY:
            one = job.manifest.shards == 1
            near = job.participants if one else job.shards.members.get(shard, {})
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
        """Ask more rarely while most of what comes is here already: where messages take long, what
        seems to be lacking is on its way, and whoever asks for it again makes them take longer."""
        if self.repeated > REPEATED_FREE + self.fresh // 2:
            self.patience = min(2 * self.patience, BACKOFF_MAX)
        elif self.patience > 1:
            self.patience -= 1
        self.fresh = self.repeated = 0
