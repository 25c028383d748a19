"""Key distribution for private jobs.

A volunteer requests the keys of the units it has claimed, and cannot run them without. The
publisher (or its delegate, while it is away) gives keys only for claims that currently count, and
records the recipients. The core never sees keys: the runtime encrypts and decrypts them.
"""

from collections.abc import Callable, Container, Iterable, Sequence

import msgspec

from p2pfleet.core.effects import (
    AskKeys,
    Effect,
    Execute,
    GiveKeys,
    KeyGiven,
    SaveKeysGiven,
    Unlock,
)
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.job.delegation import Delegation
from p2pfleet.core.state.job.readers import Readers
from p2pfleet.core.state.voting.settlement import Counts, Settlement
from p2pfleet.core.wire.messages import KEYS_MAX, Claim, Entry, Reader

ASK_AGAIN_MS = 1_000
PATIENCE_MS = 10_000
READERS_A_REPLICA = 2


NO_READERS = "as many peers as may read it have its key, and too few of them gave an answer"


class Private(msgspec.Struct):
    """The keys that a volunteer waits for, and those that the publisher or delegate has issued.

    Attributes:
        chosen: The peers that may get keys. Empty: anybody; ``None``: not known yet.
        asked: Claimed units without a key: when to ask again, and since when they wait.
        unlocked: Claimed units whose key has arrived.
        keeper: Whom to ask: the publisher, else its delegate, else nobody.
        given: By unit, the peers that received its key.
        wanted: The units of the publisher's last Wanted.
    """

    chosen: dict[PeerId, bool] | None = None
    asked: dict[int, tuple[Millis, Millis]] = {}
    unlocked: dict[int, bool] = {}
    keeper: PeerId | None = None
    given: dict[int, dict[PeerId, bool]] = {}
    delegation: Delegation = msgspec.field(default_factory=Delegation)
    wanted: tuple[int, ...] = ()

    def opened(self, chosen: tuple[PeerId, ...], delegate: PeerId | None, own: bool) -> None:
        """Note what the unit table says. A volunteer that opens the job again has lost its keys."""
        self.chosen = dict.fromkeys(chosen, True)
        self.delegation.peer = delegate
        if not own:
            self.asked, self.unlocked = {}, {}

    def who_has_keys(self, publisher: PeerId, present: Callable[[PeerId], bool]) -> PeerId | None:
        """Return whom to ask for keys now, if anybody. A delegate with the secret asks itself."""
        delegate = self.delegation.peer
        if present(publisher):
            return publisher
        if delegate is not None and (self.delegation.box or present(delegate)):
            return delegate
        return None

    # ---- a volunteer's side ------------------------------------------------------------------

    def claimed(
        self, settlement: Settlement, entries: Sequence[Entry], held: Iterable[int], now: Millis
    ) -> list[Effect]:
        """Request the keys for own claims, right after the frame that holds them."""
        claimed = {unit for entry in entries if type(entry) is Claim for unit in entry.units}
        fresh = [unit for unit in held if unit in claimed and unit not in self.unlocked]
        return self._ask(settlement, sorted(fresh), now)

    def begun(self, effects: Iterable[Effect]) -> None:
        """Note that units which are executed again need their keys again."""
        for effect in effects:
            if isinstance(effect, Execute):
                self.unlocked.pop(effect.unit, None)

    def ask(self, settlement: Settlement, held: Iterable[int], now: Millis) -> list[Effect]:
        """Repeat unanswered requests: they may have been lost, or have arrived too early."""
        mine = dict.fromkeys(held, True)
        self.unlocked = {unit: True for unit in self.unlocked if unit in mine}
        later = (Millis(now + ASK_AGAIN_MS), now)
        self.asked = {
            unit: self.asked.get(unit, later) for unit in mine if unit not in self.unlocked
        }
        due = sorted(unit for unit, (at, _) in self.asked.items() if at <= now)
        return self._ask(settlement, due, now)

    def _ask(self, settlement: Settlement, units: list[int], now: Millis) -> list[Effect]:
        for unit in units:
            since = self.asked[unit][1] if unit in self.asked else now
            self.asked[unit] = (Millis(now + ASK_AGAIN_MS), since)
        keeper = self.keeper or settlement.manifest.publisher
        return [
            AskKeys(settlement.job, keeper, tuple(units[start : start + KEYS_MAX]))
            for start in range(0, len(units), KEYS_MAX)
        ]

    def keyless(self, held: Container[int], now: Millis) -> list[int]:
        """Return the held units to release, because no key will come for them soon."""
        return [
            unit
            for unit, (_, since) in self.asked.items()
            if unit in held and (self.keeper is None or now - since >= PATIENCE_MS)
        ]

    def received(self, settlement: Settlement, units: tuple[int, ...], box: bytes) -> list[Effect]:
        """Unlock the units that wait for keys which have arrived."""
        waiting = [unit for unit in units if self.asked.pop(unit, None) is not None]
        self.unlocked.update((unit, True) for unit in waiting)
        return [Unlock(settlement.job, units, box)] if waiting else []

    def deadline(self) -> Millis | None:
        """Return when to ask again."""
        return min((at for at, _ in self.asked.values()), default=None)

    # ---- the publisher's side, and its delegate's --------------------------------------------

    def restore(self, rows: tuple[KeyGiven, ...]) -> None:
        """Restore the list of the peers that received keys."""
        for row in rows:
            self.given.setdefault(row.unit, {})[row.peer] = True

    def give(
        self,
        settlement: Settlement,
        ledger: Readers,
        peer: PeerId,
        recipient: bytes,
        units: tuple[int, ...],
        now: Millis,
        counts: Counts,
    ) -> list[Effect]:
        """Give ``peer`` the keys of those ``units`` on which its claim counts.

        Each unit's key goes to a bounded number of peers; if they do not decide it, the publisher
        runs it itself. Each peer gets a bounded number of keys ahead of its answers, so that it
        cannot use up the readers of every unit by claiming and releasing.
        """
        secret = self.delegation.box
        most = READERS_A_REPLICA * settlement.manifest.stop.replicas_max
        may: list[int] = []
        fresh: list[KeyGiven] = []
        for unit in sorted(set(units)):
            if not self._runs(settlement, peer, unit, now, counts):
                continue
            readers = self.given.setdefault(unit, {})
            if peer not in readers:
                if not ledger.has_room(settlement, peer, unit, now):
                    continue
                if len(readers) >= most:
                    if not secret:
                        settlement.unit(unit)
                        settlement.stuck[unit] = NO_READERS
                        settlement.touched[unit] = True
                    continue
                readers[peer] = True
                ledger.charge(peer, unit, now)
                if secret:
                    self.delegation.readers.append(Reader(unit, peer))
                fresh.append(KeyGiven(unit, peer))
            may.append(unit)
        if not may:
            return []
        job, salt = settlement.job, settlement.manifest.salt
        saved: list[Effect] = [SaveKeysGiven(job, tuple(fresh))] if fresh else []
        return [*saved, GiveKeys(job, peer, recipient, tuple(may), salt, secret)]

    def _runs(
        self, settlement: Settlement, peer: PeerId, unit: int, now: Millis, counts: Counts
    ) -> bool:
        """Whether this node counts a claim of the peer on the unit, and wants its answer."""
        if unit >= settlement.manifest.units or not counts(peer):
            return False
        claimants = settlement.leases.claimants(unit, now)
        if peer not in claimants:
            return False
        readers = self.given.get(unit, {})
        if unit in self.wanted and not any(one != peer and one in readers for one in claimants):
            return True  # its votes may suffice, but its output is lost
        return not settlement.crowded_out(unit, peer, now, counts)
