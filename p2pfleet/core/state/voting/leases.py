"""Leases: the claims on a job's units that this node honours.

A lease starts when this node first sees the claim. A peer may hold a few leases; the allowance
grows with its recent commitments and halves with each lease that lapses. Renewals are limited.
Excess claims are ignored without penalty, since clock differences can cause them.

The leases of a disconnected peer stop counting shortly afterwards, so that others can take its
units. This is local knowledge and carries no penalty: the leases do not lapse, and count again if
the peer reconnects in time.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules import sortition

HOLD_LEASES = 4
TRIES_MAX = 8
GIVE_UP_TRIES = 3
"""A volunteer leaves a unit to others after so many executions that ran out of time."""
GRACE_MS = 5_000
HEARSAY_MS = 30_000
_NEVER = Millis(2**62)
_OVER = Millis(0)


class Lease(msgspec.Struct, array_like=True, gc=False):
    """A claim: first seen when, running until when, and how often it was begun anew."""

    since: Millis
    until: Millis
    tries: int = 1


class Activity(msgspec.Struct, array_like=True):
    """What a peer committed to, and let lapse, in this lease period and the one before."""

    period: Millis
    committed: int = 0
    lapsed: int = 0
    committed_before: int = 0
    lapsed_before: int = 0


class Leases(msgspec.Struct):
    """The claims on the units of one job, by unit and by peer.

    ``lease_ms`` is how long a claim runs, ``hold_ms`` how long it may be renewed altogether.
    ``gone`` says from when on the claims of a peer that has vanished do not count. Nothing that a
    peer holds ends before ``ends``. ``wasted`` is how long each unit was held by claims that were
    given back or replaced without an answer, in milliseconds.
    """

    lease_ms: int
    hold_ms: int
    units: dict[int, dict[PeerId, Lease]] = {}
    holding: dict[PeerId, dict[int, bool]] = {}
    activity: dict[PeerId, Activity] = {}
    gone: dict[PeerId, Millis] = {}
    ends: dict[PeerId, Millis] = {}
    wasted: dict[int, int] = {}

    def vanished(self, peer: PeerId, at: Millis) -> None:
        """From ``at`` on what the peer holds does not count, unless it is heard of before."""
        if self.holding.get(peer):
            self.gone[peer] = at

    def heard_of(self, peer: PeerId, now: Millis) -> None:
        """Others have something new of a peer that vanished here: it may work all the same.

        Or it said it before it vanished, and the word was late; so this lasts for a while only.
        """
        if peer in self.gone:
            self.gone[peer] = max(self.gone[peer], Millis(now + HEARSAY_MS))

    def back(self, peer: PeerId) -> None:
        """The peer is connected (again)."""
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
        """How many more units the peer may claim now; a ``debtor`` as if it had committed to none.

        Else who commits and never reveals would gain room by it.
        """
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
        """Take claims in, new or renewed, in their order; those that are not ignored."""
        held = self.holding.setdefault(peer, {})
        until = Millis(now + self.lease_ms)
        room: int | None = None
        taken = []
        for unit in units:
            here = self.units.get(unit)
            lease = None if here is None else here.get(peer)
            if lease is not None:
                if unit in held and lease.until > now:
                    # Beyond the whole of its time it lapses, and others may take the unit.
                    lease.until = Millis(min(until, lease.since + self.hold_ms))
                    taken.append(unit)
                    continue
                if lease.until - lease.since >= self.hold_ms or lease.tries >= TRIES_MAX:
                    continue  # it had its time: who comes back for the same unit only blocks it
            if room is None:
                room = self.room(peer, now, debtor)
                self.ends[peer] = min(until, self.ends[peer]) if held else until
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
        """The peer gave the unit back, or has answered."""
        held = self.holding.get(peer)
        if held and held.pop(unit, None):
            self.units[unit][peer].until = _OVER

    def abandon(self, peer: PeerId, unit: int, now: Millis) -> None:
        """The peer gave the unit back without an answer."""
        if unit in self.holding.get(peer, ()):
            self._waste(unit, self.units[unit][peer], now)
            self.release(peer, unit)

    def _waste(self, unit: int, lease: Lease, now: Millis) -> None:
        if lease.until != _OVER:
            self.wasted[unit] = self.wasted.get(unit, 0) + min(now, lease.until) - lease.since

    def wasted_ms(self, unit: int, now: Millis) -> int:
        """Return how long the unit was held by claims that ended without an answer."""
        total = self.wasted.get(unit, 0)
        for lease in self.units.get(unit, {}).values():
            if _OVER < lease.until <= now:
                total += lease.until - lease.since
        return total

    def gave_up(self, unit: int, now: Millis) -> list[PeerId]:
        """Return the peers that claimed a unit repeatedly, or for as long as they may, and no
        longer do."""
        return [
            peer
            for peer, lease in self.units.get(unit, {}).items()
            if lease.until <= now
            and (lease.tries >= GIVE_UP_TRIES or lease.until - lease.since >= self.hold_ms)
        ]

    def committed(self, peer: PeerId, units: Sequence[int], now: Millis) -> None:
        """The peer has run these units."""
        for unit in units:
            self.release(peer, unit)
        self._active(peer, now).committed += len(units)

    def until(self, peer: PeerId, unit: int) -> Millis | None:
        """When the peer's claim on the unit ends, if it has one."""
        lease = self.units.get(unit, {}).get(peer)
        return None if lease is None or unit not in self.holding.get(peer, {}) else lease.until

    def claimants(self, unit: int, now: Millis) -> list[PeerId]:
        """Peers with a running claim on the unit; sorted."""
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
        """Claims that run now."""
        return sum(
            self.units[unit][peer].until > now
            for peer, held in self.holding.items()
            if self.gone.get(peer, _NEVER) > now
            for unit in held
        )

    def clear(self, unit: int) -> None:
        """Nobody needs to run the unit any more."""
        self.wasted.pop(unit, None)
        for peer in self.units.pop(unit, {}):
            self.holding.get(peer, {}).pop(unit, None)
