"""Leases: the claims on a job's units that this node honours.

A lease starts when this node first sees the claim. A peer may hold a few leases; the allowance
grows with its recent commitments and halves with each lease that lapses. Renewals are limited.
Excess claims are ignored without penalty, since clock differences can cause them.

The leases of a disconnected peer stop counting shortly afterwards, so that others can take its
units. This is local knowledge and carries no penalty: the leases do not lapse, and count again if
the peer reconnects in time.
"""

from collections.abc import Sequence

import msgspec

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules import sortition
from p2pfleet.core.rules.claims import LATE_SLACK_MS
from p2pfleet.core.state.voting.pace import Pace

HOLD_LEASES = 4
TRIES_MAX = 8
GIVE_UP_TRIES = 3
"""A volunteer leaves a unit to others after so many executions that ran out of time."""
GRACE_MS = 5_000
HEARSAY_MS = 30_000
_NEVER = Millis(2**62)
_OVER = Millis(0)


class Lease(msgspec.Struct, array_like=True, gc=False):
    """A claim: when it was first seen, when it ends, and how often it was started."""

    since: Millis
    until: Millis
    tries: int = 1


class Activity(msgspec.Struct, array_like=True):
    """A peer's commitments and lapsed claims in the current and the previous lease period."""

    period: Millis
    committed: int = 0
    lapsed: int = 0
    committed_before: int = 0
    lapsed_before: int = 0


class Leases(msgspec.Struct):
    """The claims on the units of one job, by unit and by peer.

    A claim runs for ``lease_ms`` and can be renewed up to ``hold_ms``. ``gone`` is when the claims
    of a disconnected peer stop counting, and ``ends`` a lower bound on a peer's next expiry.
    ``wasted`` is the milliseconds that each unit spent under claims dropped without an answer,
    and ``stopped`` counts those of them that lasted long enough to have been executions.
    """

    lease_ms: int
    hold_ms: int
    units: dict[int, dict[PeerId, Lease]] = {}
    holding: dict[PeerId, dict[int, bool]] = {}
    activity: dict[PeerId, Activity] = {}
    gone: dict[PeerId, Millis] = {}
    ends: dict[PeerId, Millis] = {}
    wasted: dict[int, int] = {}
    stopped: dict[int, int] = {}
    paces: dict[PeerId, Pace] = {}

    def vanished(self, peer: PeerId, at: Millis) -> None:
        """Stop counting a disconnected peer's claims at ``at``."""
        if self.holding.get(peer):
            self.gone[peer] = at

    def heard_of(self, peer: PeerId, now: Millis) -> None:
        """Extend that time after a forwarded frame of the peer; only briefly, as it may be old."""
        if peer in self.gone:
            self.gone[peer] = max(self.gone[peer], Millis(now + HEARSAY_MS))

    def back(self, peer: PeerId) -> None:
        """Count a reconnected peer's claims again."""
        self.gone.pop(peer, None)

    def _active(self, peer: PeerId, now: Millis) -> Activity:
        found = self.activity.get(peer)
        if found is None:
            found = self.activity[peer] = Activity(now)
        if now - found.period >= self.lease_ms:
            fresh = now - found.period < 2 * self.lease_ms
            found.committed_before = found.committed if fresh else 0
            found.lapsed_before = found.lapsed if fresh else 0
            found.committed = found.lapsed = 0
            found.period = now
        return found

    def room(self, peer: PeerId, now: Millis, debtor: bool = False) -> int:
        """Return how many more units a peer may claim. A ``debtor``'s commitments earn no room."""
        active = self._active(peer, now)
        held = self.holding.get(peer, {})
        if held and self.ends.get(peer, now) <= now:
            for unit in [u for u in held if self.units[u][peer].until <= now]:
                del held[unit]
                active.lapsed += 1
            self.ends[peer] = min([self.units[unit][peer].until for unit in held], default=now)
        committed = 0 if debtor else active.committed + active.committed_before
        allowed = sortition.allowance(committed, active.lapsed + active.lapsed_before)
        return max(0, allowed - len(held))

    def claim(
        self, peer: PeerId, units: Sequence[int], now: Millis, debtor: bool = False
    ) -> list[int]:
        """Apply new and renewed claims in order; return the units that were accepted."""
        held = self.holding.setdefault(peer, {})
        until = Millis(now + self.lease_ms)
        room: int | None = None
        taken = []
        for unit in units:
            here = self.units.get(unit)
            lease = None if here is None else here.get(peer)
            if lease is not None:
                if unit in held and lease.until > now:
                    # After ``hold_ms`` it lapses, and others may take the unit.
                    lease.until = Millis(min(until, lease.since + self.hold_ms))
                    taken.append(unit)
                    continue
                if lease.until - lease.since >= self.hold_ms or lease.tries >= TRIES_MAX:
                    continue  # further claims would only block the unit
            if room is None:
                room = self.room(peer, now, debtor)
                self.ends[peer] = min(until, self.ends[peer]) if held else until
                if not held:
                    self.paces.setdefault(peer, Pace(now)).since = now
            if room:
                room -= 1
                if here is None:
                    here = self.units[unit] = {}
                if lease is not None:
                    self._waste(unit, lease, now)
                here[peer] = Lease(now, until, 1 if lease is None else lease.tries + 1)
                held[unit] = True
                taken.append(unit)
        return taken

    def release(self, peer: PeerId, unit: int) -> None:
        """End a claim that was released or answered."""
        held = self.holding.get(peer)
        if held and held.pop(unit, None):
            self.units[unit][peer].until = _OVER

    def abandon(self, peer: PeerId, unit: int, now: Millis) -> None:
        """End a claim without an answer, counting its time as wasted."""
        if unit in self.holding.get(peer, ()):
            lease = self.units[unit][peer]
            self._waste(unit, lease, now)
            self.release(peer, unit)
            if not self.holding[peer]:
                self.paces[peer].ended(lease.since, 0, now)

    def _waste(self, unit: int, lease: Lease, now: Millis) -> None:
        if lease.until != _OVER:
            held_ms = min(now, lease.until) - lease.since
            self.wasted[unit] = self.wasted.get(unit, 0) + held_ms
            if held_ms > LATE_SLACK_MS:
                self.stopped[unit] = self.stopped.get(unit, 0) + 1

    def wasted_ms(self, unit: int, now: Millis) -> int:
        """Return how long the unit was held by claims that ended without an answer."""
        total = self.wasted.get(unit, 0)
        for lease in self.units.get(unit, {}).values():
            if _OVER < lease.until <= now:
                total += lease.until - lease.since
        return total

    def gave_up(self, unit: int, now: Millis) -> list[PeerId]:
        """Return the former claimants that tried a unit repeatedly or for all of ``hold_ms``."""
        return [
            peer
            for peer, lease in self.units.get(unit, {}).items()
            if lease.until <= now
            and (lease.tries >= GIVE_UP_TRIES or lease.until - lease.since >= self.hold_ms)
        ]

    def committed(self, peer: PeerId, units: Sequence[int], now: Millis) -> None:
        """End the claims on units that the peer committed to, and raise its allowance."""
        held = self.holding.get(peer, {})
        if claimed := [self.units[unit][peer].since for unit in units if unit in held]:
            self.paces[peer].ended(min(claimed), len(claimed), now)
        for unit in units:
            self.release(peer, unit)
        self._active(peer, now).committed += len(units)

    def until(self, peer: PeerId, unit: int) -> Millis | None:
        """Return when the peer's claim on the unit ends, if it has one."""
        lease = self.units.get(unit, {}).get(peer)
        return None if lease is None or unit not in self.holding.get(peer, {}) else lease.until

    def claimants(self, unit: int, now: Millis) -> list[PeerId]:
        """Return the peers with a running claim on the unit, sorted."""
        here = self.units.get(unit)
        if not here:
            return []
        gone = self.gone
        return sorted(
            peer
            for peer, lease in here.items()
            if lease.until > now and gone.get(peer, _NEVER) > now
        )

    def running(self, now: Millis) -> int:
        """Count the running claims."""
        return sum(
            self.units[unit][peer].until > now
            for peer, held in self.holding.items()
            if self.gone.get(peer, _NEVER) > now
            for unit in held
        )

    def clear(self, unit: int) -> None:
        """Forget all claims on a unit that needs no more work."""
        self.wasted.pop(unit, None)
        self.stopped.pop(unit, None)
        for peer in self.units.pop(unit, {}):
            self.holding.get(peer, {}).pop(unit, None)
