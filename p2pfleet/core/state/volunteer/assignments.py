"""Assignment of units to volunteers, and work stealing (``protocol/claims.md``).

A unit is assigned to the lowest-ranked expected workers of its shard, who execute it as soon as
they claim it. Any other volunteer may steal it: it claims the unit, and executes it only after a
sync has shown that no worker of a lower rank claimed it meanwhile. A collision then costs a
message, not an execution, whatever the latency.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import chain

import msgspec

from p2pfleet.core.effects import Effect, Send
from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.rules.claims import ahead_of
from p2pfleet.core.wire.messages import AuthorPosition, Sync, Synced

SYNC_MIN_MS = 2_000
SYNC_UNANSWERED_MS = 12_000
SYNC_MAX_MS = 90_000
SYNC_ROUND_TRIPS = 6
"""A sync waits for slow peers this many times as long as the quickest one took."""
RELAYED_MIN_MS = 500
RELAYED_ROUND_TRIPS = 4
"""The wait for the claims of peers that are not connected, and so cannot be asked."""

Picks = dict[int, Sequence[PeerId] | None]
"""Units to claim: ``None`` for one that is assigned to this volunteer, else its rivals."""


class ExpectedWorkers(msgspec.Struct, frozen=True):
    """The other volunteers of a shard that units are assigned to.

    Attributes:
        connected: Those that can be asked directly, sorted.
        relayed: Those whose frames arrive through other nodes, sorted.
        complete: False while more are expected than are known.
        publisher: The publisher, if it is connected. Its answer only measures the round trip.
    """

    connected: tuple[PeerId, ...] = ()
    relayed: tuple[PeerId, ...] = ()
    complete: bool = True
    publisher: tuple[PeerId, ...] = ()


class Barrier(msgspec.Struct):
    """One sync, and the stolen ``units`` that wait for it; none if the volunteer is catching up.

    Attributes:
        awaited: The peers whose frames must arrive first, with their positions once they answer.
        unsent: The peers that have yet to be sent the request.
        relayed: Whether peers that cannot be asked may claim the units as well.
        round_trip_ms: How long the first answer took.
        unanswered_ms: How long to wait for the first answer.
    """

    shard: int
    began: Millis
    units: dict[int, bool]
    awaited: dict[PeerId, AuthorPosition | None]
    unsent: tuple[PeerId, ...]
    relayed: bool = False
    round_trip_ms: int | None = None
    unanswered_ms: int = SYNC_UNANSWERED_MS

    @property
    def ends_at(self) -> Millis:
        """When the wait ends if nothing more arrives."""
        trip = self.round_trip_ms
        wait = 0
        if trip is None:
            wait = self.unanswered_ms if self.relayed or self.awaited else 0
        elif self.awaited:
            wait = max(SYNC_MIN_MS, SYNC_ROUND_TRIPS * trip)
        elif self.relayed:
            wait = max(RELAYED_MIN_MS, RELAYED_ROUND_TRIPS * trip)
        return Millis(self.began + min(wait, SYNC_MAX_MS))


class Assignments(msgspec.Struct):
    """One volunteer's view of the assignments in one job.

    Attributes:
        expected: The expected workers of each shard at the last scan.
        ahead: By shard and run of units, the members that rank before this volunteer.
        barriers: The syncs in progress, by their numbers.
        silent: Peers that let a sync time out. They are not expected until they answer one.
        round_trip_ms: How long the first answer to the latest sync took.
        unanswered_ms: How long the next sync waits for its first answer. It doubles with each sync
            that nobody answers, since that is a sign of congestion and not of absent peers.
    """

    me: PeerId
    expected: dict[int, ExpectedWorkers] = {}
    ahead: dict[int, dict[int, tuple[PeerId, ...]]] = {}
    barriers: dict[int, Barrier] = {}
    count: int = 0
    silent: dict[PeerId, bool] = {}
    round_trip_ms: int = 0
    unanswered_ms: int = SYNC_UNANSWERED_MS

    def expect(self, shard: int, workers: ExpectedWorkers) -> None:
        """Use these expected workers for a shard from now on."""
        if self.expected.get(shard) != workers:
            self.expected[shard], self.ahead[shard] = workers, {}

    def before_me(self, salt: bytes, shard: int, run: int) -> tuple[PeerId, ...]:
        """Return the expected workers of a shard that rank before this volunteer for a run."""
        found = self.ahead[shard].get(run)
        if found is None:
            workers = self.expected[shard]
            found = ahead_of(salt, run, self.me, (*workers.connected, *workers.relayed))
            self.ahead[shard][run] = found
        return found

    def wait_for(
        self, shard: int, rivals: Iterable[PeerId], units: Iterable[int], now: Millis
    ) -> bool:
        """Begin a sync with ``rivals``; return False if there is nobody to wait for."""
        workers, among = self.expected[shard], set(rivals)
        stolen = dict.fromkeys(units, True)
        awaited = [peer for peer in workers.connected if peer in among]
        relayed = bool(stolen) and (not workers.complete or not among.isdisjoint(workers.relayed))
        asked = tuple(sorted((*(workers.connected if relayed else awaited), *workers.publisher)))
        if not (awaited or (relayed and asked)):
            return False
        self.count += 1
        self.barriers[self.count] = Barrier(
            shard, now, stolen, dict.fromkeys(awaited), asked, relayed, None, self.unanswered_ms
        )
        return True

    def steal(self, claimed: Picks, shard_of: Callable[[int], int], now: Millis) -> set[int]:
        """Begin syncs for the newly claimed units that have rivals; return those that must wait."""
        self._forget(claimed)
        by_shard: dict[int, dict[int, Sequence[PeerId]]] = {}
        for number, rivals in claimed.items():
            if rivals is not None:
                by_shard.setdefault(shard_of(number), {})[number] = rivals
        waiting: set[int] = set()
        for shard, units in by_shard.items():
            if self.wait_for(shard, chain.from_iterable(units.values()), units, now):
                waiting.update(units)
        return waiting

    def requests(self, job: JobId) -> list[Effect]:
        """Return the requests that are due. Call it only when the claims have been sent."""
        effects: list[Effect] = []
        for number, barrier in self.barriers.items():
            if barrier.unsent:
                effects.append(Send(barrier.unsent, Sync(job, barrier.shard, number)))
                barrier.unsent = ()
        return effects

    def answered(self, peer: PeerId, answer: Synced, now: Millis) -> None:
        """Take in the answer to a sync."""
        self.silent.pop(peer, None)
        barrier = self.barriers.get(answer.number)
        if barrier is None:
            return
        if barrier.round_trip_ms is None:
            self.round_trip_ms = barrier.round_trip_ms = now - barrier.began
            self.unanswered_ms = max(SYNC_UNANSWERED_MS, 2 * barrier.round_trip_ms)
        if answer.written is None:
            barrier.awaited.pop(peer, None)
        elif peer in barrier.awaited:
            barrier.awaited[peer] = answer.written

    def left(self, peer: PeerId) -> None:
        """Stop waiting for a peer that has disconnected."""
        self.silent.pop(peer, None)
        for barrier in self.barriers.values():
            barrier.awaited.pop(peer, None)

    def passed(self, has: Callable[[int, AuthorPosition], bool], now: Millis) -> list[int]:
        """End the syncs that are complete or overdue, and return their units.

        Args:
            has: Whether all frames of a shard below a position are here.
            now: The monotonic time.
        """
        units: list[int] = []
        for number, barrier in list(self.barriers.items()):
            for peer, position in list(barrier.awaited.items()):
                if position is not None and has(barrier.shard, position):
                    del barrier.awaited[peer]
            if barrier.ends_at <= now:
                if barrier.round_trip_ms is None and (barrier.awaited or barrier.relayed):
                    self.unanswered_ms = min(SYNC_MAX_MS, 2 * barrier.unanswered_ms)
                self.silent.update((p, True) for p, at in barrier.awaited.items() if at is None)
                units += self.barriers.pop(number).units
        return units

    def _forget(self, units: Iterable[int]) -> None:
        """Take units out of earlier syncs, because they are claimed anew."""
        numbers = set(units)
        for key, barrier in list(self.barriers.items()):
            if not numbers.isdisjoint(barrier.units):
                barrier.units = {n: True for n in barrier.units if n not in numbers}
                if not barrier.units:
                    del self.barriers[key]

    @property
    def catching_up(self) -> bool:
        """Whether the volunteer has yet to hear what was claimed before it joined."""
        return any(not barrier.units for barrier in self.barriers.values())

    def stolen(self) -> set[int]:
        """Return the units that wait for a sync."""
        return {number for barrier in self.barriers.values() for number in barrier.units}
