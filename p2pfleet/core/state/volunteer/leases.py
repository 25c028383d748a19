"""The leases that a volunteer holds in one job: take, renew and release them."""

from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial

import msgspec

from p2pfleet.core.effects import Effect, Withdraw
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.claims import renewal_at
from p2pfleet.core.state.voting.settlement import Counts, Settlement
from p2pfleet.core.wire.messages import Claim, Entry, Read, Release

YOUNG_CLAIM_MS = 1_000
SLOW_UNIT_MS = 2_000


class Held(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An own claim: its start, its end, and when to renew it if the unit still runs."""

    since: Millis
    until: Millis
    renew_at: Millis


class Steal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A stolen unit's ``earlier`` claimants; after its sync, those who can only be ``later``."""

    earlier: tuple[PeerId, ...] | None = None
    later: tuple[PeerId, ...] = ()


_NO_STEAL = Steal()


class OwnLeases(msgspec.Struct):
    """This volunteer's claims by unit. None lapses or needs renewing before ``quiet_until``.

    ``unclaimed`` are the units that were started early and have not been claimed since. They are
    ``held`` while they run, but keep no other volunteer off. ``backups`` has, for a unit that
    is held as a backup, the peers that were late when it was claimed.
    """

    me: PeerId
    held: dict[int, Held] = {}
    steals: dict[int, Steal] = {}
    unclaimed: dict[int, bool] = {}
    backups: dict[int, tuple[PeerId, ...]] = {}
    quiet_until: Millis = Millis(0)

    def hold(
        self, numbers: Iterable[int], now: Millis, until: Millis, since: Millis | None = None
    ) -> None:
        """Hold units until ``until``, and plan their renewal."""
        renew_at = renewal_at(now, until - now)
        held = Held(now if since is None else since, until, renew_at)
        self.held.update(dict.fromkeys(numbers, held))
        self.quiet_until = min(self.quiet_until, renew_at)

    def claim(
        self, settlement: Settlement, numbers: Sequence[int], now: Millis, hold: bool = True
    ) -> list[Entry]:
        """Claim units that the allowance has room for; with ``hold``, for executing them."""
        if not numbers:
            return []
        settlement.leases.claim(self.me, numbers, now, settlement.in_debt(self.me, now))
        for number in numbers if self.unclaimed else ():
            self.unclaimed.pop(number, None)
        if hold:
            self.hold(numbers, now, Millis(now + settlement.manifest.lease_ms))
        return self._entries(Claim, numbers)

    def start_early(self, settlement: Settlement, numbers: list[int], now: Millis) -> list[Entry]:
        """Hold units without a claim, and return the Read by which their inputs are served."""
        self.unclaimed.update(dict.fromkeys(numbers, True))
        self.hold(numbers, now, Millis(now + settlement.manifest.lease_ms))
        return [Read(tuple(sorted(numbers)))] if numbers else []

    def renew(self, settlement: Settlement, now: Millis) -> list[Entry]:
        """Return a Claim for the leases that are due for renewal."""
        if now < self.quiet_until:
            return []
        due = sorted([number for number, held in self.held.items() if held.renew_at <= now])
        for number in due:
            until = Millis(now + settlement.manifest.lease_ms)
            self.hold([number], now, until, since=self.held[number].since)
        self.quiet_until = min([held.renew_at for held in self.held.values()])
        return self._entries(Claim, due)

    def _entries(self, kind: type[Claim | Release], numbers: Iterable[int]) -> list[Entry]:
        claimed = sorted([number for number in numbers if number not in self.unclaimed])
        return [kind(tuple(claimed))] if claimed else []

    def give_up(
        self,
        settlement: Settlement,
        now: Millis,
        counts: Counts,
        mean_ms: float | None,
        late: Callable[[], frozenset[PeerId]],
    ) -> tuple[list[Entry], list[Effect]]:
        """Drop lapsed claims, and release units that are decided or have enough better claims."""
        released: list[int] = []
        lapsed: list[int] = []
        stop_now: list[int] = []
        dirty, all_dirty = settlement.dirty, settlement.all_dirty
        if now < self.quiet_until and not all_dirty and self.held.keys().isdisjoint(dirty):
            return [], []
        for number, held in self.held.items():
            if held.until <= now:
                lapsed.append(number)
                continue
            # A claim can only become needless when its unit changes.
            if not (all_dirty or number in dirty):
                continue
            steal = self.steals.get(number, _NO_STEAL)
            if number in self.unclaimed:  # it gives way to every claim
                steal = Steal(earlier=tuple(settlement.leases.claimants(number, now)))
            crowded = partial(
                settlement.crowded_out, number, self.me, now, counts, steal.earlier, steal.later
            )
            if crowded() and crowded(late().union(self.backups.get(number, ()))):
                released.append(number)
                if _worth_stopping(now - held.since, mean_ms):
                    stop_now.append(number)
        if not released and not lapsed:
            return [], []
        for number in released:
            del self.held[number]
            settlement.leases.release(self.me, number)
        for number in lapsed:  # no Release: this node counts the lapse, as its peers do
            del self.held[number]
        entries = self._entries(Release, released)
        effects: list[Effect] = []
        kill = sorted(lapsed + stop_now)
        if kill:
            effects.append(Withdraw(settlement.job, tuple(kill), kill=True))
        keep = sorted(set(released) - set(stop_now))
        if keep:
            effects.append(Withdraw(settlement.job, tuple(keep), kill=False))
        return entries, effects

    def give_back(
        self, settlement: Settlement, numbers: Iterable[int]
    ) -> tuple[list[Entry], list[Effect]]:
        """Release held units and stop their executions."""
        given = tuple(sorted(numbers))
        if not given:
            return [], []
        for number in given:
            del self.held[number]
            settlement.leases.release(self.me, number)
        return self._entries(Release, given), [Withdraw(settlement.job, given, kill=True)]

    def release_all(self) -> list[Entry]:
        """Release every claim; the caller stops the executions."""
        entries = self._entries(Release, self.held)
        self.held.clear()
        return entries

    def drop(self, number: int) -> list[Entry]:
        """Release the claim on a unit whose execution has failed, if it is still held."""
        return [] if self.held.pop(number, None) is None else self._entries(Release, [number])

    def note_steals(
        self, settlement: Settlement, claimed: Container[int], stolen: Iterable[int], now: Millis
    ) -> None:
        """Record who had claimed the ``stolen`` ones among the newly ``claimed`` units before."""
        self.backups = {
            n: b for n, b in self.backups.items() if n in self.held and n not in claimed
        }
        self.steals = {n: s for n, s in self.steals.items() if n in self.held and n not in claimed}
        for number in sorted(stolen):
            self.steals[number] = Steal(earlier=tuple(settlement.leases.claimants(number, now)))


def _worth_stopping(age_ms: int, mean_ms: float | None) -> bool:
    """Whether stopping an execution that lost its claim saves more than a new sandbox costs.

    One that is half done runs on, since its vote still counts.
    """
    if mean_ms is None:
        return age_ms < YOUNG_CLAIM_MS
    return mean_ms > SLOW_UNIT_MS and age_ms < mean_ms / 2
