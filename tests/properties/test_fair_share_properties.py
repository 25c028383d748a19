"""Core time is shared by the owner's weights, nobody starves, no core idles while there is work.

The cores are simulated by a heap of ends; whose unit runs next is what the node's own rule says.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from itertools import count

from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.rates.fair_share import (
    CATCH_UP_MS,
    LEAD_MS,
    entering,
    lead_ms,
    next_publisher,
)
from p2pfleet.core.state.volunteer.fair_share import Account, FairShare, Run

PEERS = [PeerId(bytes([number]) * 32) for number in range(4)]
LONGEST_MS = 2_000

Takes = Callable[[PeerId, int], float]


class Cores:
    """Some cores, and publishers each of whom always has ``queued`` units waiting."""

    def __init__(self, shares: FairShare, cores: int, takes: Takes, queued: int = 3) -> None:
        self.shares = shares
        self.free = cores
        self.takes = takes
        self.queued = queued
        self.now = 0.0
        self.used: dict[PeerId, float] = {}
        self.served_at: dict[PeerId, float] = {}
        self.hungry_ms = 0.0
        self.waiting: dict[PeerId, int] = {}
        self.lasting: list[PeerId] = []
        self._running: list[tuple[float, int, Run, float]] = []
        self._numbers = count()

    def come(self, peer: PeerId) -> None:
        """From now on this publisher has work without end."""
        self.lasting.append(peer)
        self.waiting[peer] = self.queued
        for _ in range(self.queued):
            self.shares.enter(peer)
        self.served_at[peer] = self.now

    def go(self, peer: PeerId) -> None:
        """Its waiting units are withdrawn."""
        self.lasting.remove(peer)
        for _ in range(self.waiting.pop(peer)):
            self.shares.leave(peer)

    def run(self, until: float) -> None:
        while True:
            while self.free and self.waiting:
                warm = {run.publisher for _, _, run, _ in self._running}
                peer = self.shares.next(sorted(self.waiting), warm)
                number = next(self._numbers)
                lasts = self.takes(peer, number)
                entry = (self.now + lasts, number, self.shares.begin(peer), lasts)
                heapq.heappush(self._running, entry)
                self.free -= 1
                self.hungry_ms = max(self.hungry_ms, self.now - self.served_at[peer])
                self.served_at[peer] = self.now
                self.shares.enter(peer)  # the next unit of its takes this one's place
            assert not (self.free and self.lasting), "a core idles while somebody has work"
            if not self._running or self._running[0][0] > until:
                self.now = until
                return
            self.now, _, run, lasts = heapq.heappop(self._running)
            self.shares.end(run, lasts)
            self.shares.leave(run.publisher)
            self.used[run.publisher] = self.used.get(run.publisher, 0.0) + lasts
            self.free += 1


def uneven(each_ms: list[int]) -> Takes:
    """Units of each publisher take a time of their own, some of them up to twice as long."""
    return lambda peer, number: each_ms[PEERS.index(peer)] * (1 + number * 7 % 11 / 10)


@settings(max_examples=30, deadline=None)
@given(
    st.integers(1, 4),
    st.lists(
        st.tuples(st.integers(1, 5), st.integers(100, LONGEST_MS // 2)), min_size=2, max_size=4
    ),
)
def test_shares_are_within_a_tenth_of_the_weights_and_nobody_starves(
    cores: int, publishers: list[tuple[int, int]]
) -> None:
    weights = {peer: weight for peer, (weight, _) in zip(PEERS, publishers, strict=False)}
    world = Cores(FairShare(weights), cores, uneven([each for _, each in publishers]))
    for peer in weights:
        world.come(peer)
    total = sum(weights.values())
    least = min(weights.values())
    # Long enough for the smallest share to be a hundred of the longest units.
    world.run(100 * LONGEST_MS * total / least)
    used = sum(world.used.values())
    for peer, weight in weights.items():
        fair = used * weight / total
        assert abs(world.used[peer] - fair) <= 0.1 * fair
    # At worst all others get what they may be ahead, and a unit on every core, before one's turn.
    round_ms = (LEAD_MS * total + 3 * LONGEST_MS * (cores + len(weights)) * total) / least
    assert world.hungry_ms <= round_ms


@settings(max_examples=20, deadline=None)
@given(st.integers(1, 2), st.integers(0, 10**7), st.integers(1, 4))
def test_who_comes_back_is_owed_no_more_than_the_bound(
    cores: int, away_ms: int, weight: int
) -> None:
    stays, returns = PEERS[:2]
    world = Cores(FairShare({returns: weight}), cores, lambda *_: 10_000.0)
    world.come(stays)
    world.come(returns)
    world.run(200_000)
    world.go(returns)
    world.run(200_000 + away_ms)
    before, now = dict(world.used), world.now
    world.come(returns)
    world.run(now + 4 * CATCH_UP_MS * (weight + 1))
    got = {peer: world.used[peer] - before[peer] for peer in before}
    ahead = got[returns] / weight - got[stays]
    assert ahead <= CATCH_UP_MS + 2 * 10_000 * (cores + 2)
    assert got[stays] > 0


@given(st.integers(1, 100), st.integers(1, 4))
def test_a_hundred_jobs_of_one_publisher_get_no_more_than_one_of_another(
    many: int, cores: int
) -> None:
    world = Cores(FairShare(), cores, lambda *_: 100.0, queued=1)
    crowd, single = PEERS[:2]
    world.come(crowd)
    world.waiting[crowd] = many
    for _ in range(many - 1):
        world.shares.enter(crowd)
    world.come(single)
    world.run(200_000)
    assert abs(world.used[crowd] / world.used[single] - 1) < 0.1


def test_a_model_that_takes_long_to_load_changes_less_often() -> None:
    one, two = PEERS[:2]
    tags = {one: 0.0, two: 15_000.0}
    assert next_publisher(tags, [one, two]) == one
    assert next_publisher(tags, [one, two], warm=[two]) == one, "too far ahead"
    assert next_publisher(tags, [one, two], [two], {one: 4_000.0}) == two
    assert next_publisher(tags, [one, two], [one, two], {one: 2_000.0}) == one
    assert lead_ms(0) == LEAD_MS
    assert lead_ms(1e9) == 60_000


def test_a_newcomer_is_owed_nothing_and_who_is_ahead_stays_ahead() -> None:
    assert entering(None, 5e9) == 5e9
    assert entering(0.0, 5e9) == 5e9 - CATCH_UP_MS
    assert entering(6e9, 5e9) == 6e9


def test_accounts_go_on_over_a_restart() -> None:
    one, two = PEERS[:2]
    shares = FairShare()
    for peer in (one, two):
        shares.enter(peer)
    shares.end(shares.begin(one), 100_000.0)
    again = FairShare()
    again.restore(shares.accounts)
    assert again.accounts == {one: Account(100_000.0, 100_000.0), two: Account(0.0, 0.0)}
    for peer in (one, two):
        again.enter(peer)
    again.end(again.begin(two), 60_000.0)
    assert again.next([one, two]) == two
