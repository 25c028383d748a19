"""Collect this node's entries into frames, and limit the rate at which frames leave."""

from collections.abc import Sequence

import msgspec

from p2pfleet.core.effects import Effect, Sign
from p2pfleet.core.model.ids import JobId, Millis, NetworkId, PeerId
from p2pfleet.core.rules.admission import named_units
from p2pfleet.core.state.volunteer.volunteer import Volunteer
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Claim, Entry, Frame, Manifest, OpenRingers, Read, Release
from p2pfleet.core.wire.names import MAX_FRAME_BYTES

FLUSH_MS = 50
FLUSH_IDLE_MS = 5
FLUSH_MAX_MS = 1_000
FLUSHES_A_UNIT = 20
FRAME_ENTRIES_MAX = 512
MESSAGE_MS = 25
BURST_MS = 1_000


class Outbox(msgspec.Struct):
    """By shard, the ``entries`` to sign at ``flush_at`` and the next frame's sequence number.

    It is ``awaited`` if it has a new claim, whose input nobody serves before the frame arrives.
    """

    entries: dict[int, list[Entry]] = {}
    sequences: dict[int, int] = {}
    flush_at: Millis | None = None
    awaited: bool = False

    def add(self, settlement: Settlement, entries: list[Entry], home: int, at: Millis) -> None:
        """Queue entries to leave by ``at``; those about blobs go to the ``home`` shard."""
        if settlement.manifest.shards == 1:
            self.entries.setdefault(0, []).extend(entries)
        else:
            for entry in entries:
                for shard, part in _by_shard(settlement, entry, home):
                    self.entries.setdefault(shard, []).append(part)
        self.flush_at = at if self.flush_at is None else min(at, self.flush_at)

    def flush(self, network: NetworkId, job: JobId, me: PeerId, incarnation: int) -> list[Effect]:
        """Sign the queued entries, in as many frames as their limits require."""
        effects: list[Effect] = []
        waiting, self.entries, self.flush_at, self.awaited = self.entries, {}, None, False
        for shard, left in sorted(waiting.items()):
            while left:
                size, count = 256, 0
                for entry in left[:FRAME_ENTRIES_MAX]:
                    size += len(encode(entry))
                    if size > MAX_FRAME_BYTES:
                        break
                    count += 1
                number = self.sequences.get(shard, 0)
                self.sequences[shard] = number + 1
                frame = Frame(network, job, me, incarnation, number, tuple(left[:count]), shard)
                effects.append(Sign(frame))
                del left[:count]
        return effects

    def unsent_claims(self, shard: int) -> bool:
        """Whether claims of this node wait for the next frame of a shard."""
        return any(type(entry) is Claim for entry in self.entries.get(shard, ()))

    def claims_below(self, shard: int) -> int:
        """Return the sequence number below which this node's frames hold all its claims so far."""
        return self.sequences.get(shard, 0) + self.unsent_claims(shard)


def flush_ms(terms: Manifest, volunteer: Volunteer | None, awaited: bool = False) -> int:
    """Return how long an entry waits for others: a small part of a unit, the window and the lease.

    So a commitment, the next claim and renewals share a frame also on a busy machine.
    """
    if volunteer is None or volunteer.mean_ms is None:
        return FLUSH_MS
    if terms.shards == 1 and not volunteer.held:
        return FLUSH_IDLE_MS  # nothing more will come, and the job's end waits for this frame
    if awaited and not (volunteer.answers.ready or volunteer.answers.making):
        return FLUSH_MS
    return bounded_flush_ms(terms, int(volunteer.mean_ms) // FLUSHES_A_UNIT)


def bounded_flush_ms(terms: Manifest, wanted_ms: int) -> int:
    """Return the nearest delay that leaves time for the window and for a lease's renewal."""
    longest = min(FLUSH_MAX_MS, terms.trust.window_ms // 5, terms.lease_ms // FLUSHES_A_UNIT)
    return max(FLUSH_MS, min(longest, wanted_ms))


def _by_shard(settlement: Settlement, entry: Entry, home: int) -> list[tuple[int, Entry]]:
    """Split an entry into parts of one shard each."""
    if isinstance(entry, OpenRingers):
        return [(0, entry)]
    units = named_units(entry)
    if not isinstance(entry, Claim | Release | Read) or not units:
        return [(settlement.shard(units[0]) if units else home, entry)]
    return [(shard, type(entry)(part)) for shard, part in by_shard(settlement, units)]


def by_shard(settlement: Settlement, units: Sequence[int]) -> list[tuple[int, tuple[int, ...]]]:
    """Group units by their shards, in the order of the shards."""
    parts: dict[int, list[int]] = {}
    for number in units:
        parts.setdefault(settlement.shard(number), []).append(number)
    return [(shard, tuple(part)) for shard, part in sorted(parts.items())]


class SendPacer(msgspec.Struct):
    """A token bucket: a frame costs ``MESSAGE_MS`` per recipient, with bursts of ``BURST_MS``.

    It leaves CPU time for the units. A node that writes little is never delayed; a busy one sends
    fewer and fuller frames, the more peers it has. All frames sent are paid for at ``paid_at``.
    """

    paid_at: Millis = Millis(0)

    def free_at(self) -> Millis:
        """Return when the next frame may leave."""
        return Millis(self.paid_at - BURST_MS)

    def left(self, messages: int, now: Millis) -> None:
        """Charge for a frame that was sent to ``messages`` peers."""
        self.paid_at = Millis(max(self.paid_at, now) + messages * MESSAGE_MS)
