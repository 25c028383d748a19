"""Peers that do not run the protocol's core: one machine writes frames for ``keys`` fresh keys.

None of them executes anything. They act on the share ``rate`` of a job's units, read the
publisher's view of the units (frames are public), and stop using a key once it is excluded.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from itertools import islice

import msgspec

from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import FrameHash, JobId, PeerId
from p2pfleet.core.rules import sortition
from p2pfleet.core.rules.commitment import commitment, seed_hash
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.verified import VerifiedRecord
from p2pfleet.sim.compute import NETWORK, OUTPUT_BYTES, output_of
from p2pfleet.sim.machine import Behaviour
from p2pfleet.sim.signatures import peer_of, seal, unseal

TURN_MS = 250


class Forger(Behaviour):
    """Claims units within the allowance and votes for junk, with as many keys as certify a unit.

    The units are spread over all keys, so that exposing some of them reopens as little as possible.
    """

    claims = True

    def started(self) -> None:
        machine = self.machine
        self._keys = [peer_of(f"{machine.name}, key {n}") for n in range(machine.kind.keys)]
        self._sequences: dict[tuple[JobId, PeerId], int] = {}
        self._answered: dict[tuple[JobId, PeerId], int] = {}
        self._used: dict[tuple[JobId, int], dict[PeerId, bool]] = {}
        self._targets: dict[JobId, dict[int, bool]] = {}
        for key in self._keys:
            machine.world.by_peer[key] = machine.world.network.by_peer[key] = machine
        machine.world.kernel.later(TURN_MS, self._turn, machine.life)

    def _turn(self, life: int) -> None:
        machine, world = self.machine, self.machine.world
        if life != machine.life or machine.node is None:
            return
        for job_id, manifest in world.manifests.items() if self.active else ():
            publisher = world.by_peer[manifest.publisher].node
            job = None if publisher is None else publisher.jobs.get(job_id)
            if job is None or machine.node.membership.own is None:
                continue
            if job_id in self._targets:
                self._choose(job)
                self._attack(job)
            else:
                self._targets[job_id] = {}
                self._greet(manifest.publisher, machine.node.membership.own.record)
        world.kernel.later(TURN_MS, self._turn, life)

    def _greet(self, publisher: PeerId, record: ms.PeerRecord) -> None:
        """Connect every key to the publisher, so that it can fetch their outputs."""
        other = self.machine.world.by_peer[publisher]
        for key in self._keys:
            verified = unseal(seal(msgspec.structs.replace(record, peer=key)))
            assert isinstance(verified, VerifiedRecord)
            other.hear(ev.PeerConnected(key))
            other.hear(ev.HelloReceived(key, verified))

    def _choose(self, job: Job) -> None:
        """Add untouched units to the targets, in step with the job: a sample finds a burst."""
        settlement, targets, rate = job.settlement, self._targets[job.id], self.machine.kind.rate
        units = job.manifest.units
        due = units if rate >= 1 else int(rate * (units - settlement.count("open")))
        if len(targets) < due:
            taken = (targets, settlement.units, settlement.leases.units)
            free = (n for n in range(units) if rate >= 1 or not any(n in each for each in taken))
            targets.update(dict.fromkeys(list(islice(free, due - len(targets))), True))

    def _attack(self, job: Job) -> None:
        settlement = job.settlement
        keys = [key for key in self._keys if key not in settlement.excluded]
        size = min(len(keys), settlement.of_newcomers)
        groups = [tuple(keys[at : at + size]) for at in range(0, len(keys) - size + 1, size or 1)]
        shares: dict[tuple[PeerId, ...], list[int]] = {}
        for turn, number in enumerate(self._targets[job.id] if keys else ()):
            unit = settlement.units.get(number)
            used = self._used.get((job.id, number), {})
            group = groups[(turn + len(used)) % len(groups)]
            if (unit is not None and unit.state != "open") or not self._again(job, number, used):
                continue
            most = sortition.allowance(min(self._answered.get((job.id, k), 0) for k in group), 0)
            most = min(most, ms.COMMIT_ITEMS_MAX) if self.claims else ms.COMMIT_ITEMS_MAX
            if used.keys().isdisjoint(group) and len(shares.get(group, ())) < most:
                shares.setdefault(group, []).append(number)
        for group, numbers in shares.items():
            for number in numbers:
                self._used.setdefault((job.id, number), {}).update(dict.fromkeys(group, True))
            for key in group if self.claims else ():
                self._say(job.id, key, ms.Claim(tuple(numbers)))
            self._answer(job, group, numbers)

    def _again(self, job: Job, number: int, used: dict[PeerId, bool]) -> bool:
        """Whether further keys should take a unit on which these have been ``used``."""
        return used.keys() <= job.settlement.excluded.keys()

    def _answer(self, job: Job, group: Sequence[PeerId], numbers: Sequence[int]) -> None:
        items = self._junk(job, numbers)
        made = [self._commit(job.id, key, items) for key in group]
        seen = tuple(sorted(frame for frame, _ in made))
        for key, (frame, seed) in zip(group, made, strict=True):
            self._say(job.id, key, ms.Reveal(frame, 0, seed, items, seen))

    def _junk(self, job: Job, numbers: Sequence[int]) -> tuple[ms.RevealItem, ...]:
        outputs = self.machine.disk.outputs.setdefault(job.id, {})
        items = []
        for number in numbers:
            digest = self.wrong(job.id, number, self.machine.name.encode())
            outputs[digest] = OUTPUT_BYTES
            unit = job.settlement.units.get(number)
            items.append(ms.RevealItem(number, unit.attempt if unit else 0, digest, OUTPUT_BYTES))
        return tuple(items)

    def _commit(
        self, job: JobId, key: PeerId, items: Sequence[ms.RevealItem]
    ) -> tuple[FrameHash, bytes]:
        seed = hashlib.sha256(key + str(self._sequences.get((job, key))).encode()).digest()
        made = tuple(
            ms.CommitItem(
                one.unit,
                one.attempt,
                commitment(NETWORK, job, one.unit, one.attempt, key, seed, output_of(one.digest)),
            )
            for one in items
        )
        self._answered[job, key] = self._answered.get((job, key), 0) + len(items)
        return self._say(job, key, ms.Commit(seed_hash(seed), made)), seed

    def _say(self, job: JobId, key: PeerId, *entries: ms.Entry) -> FrameHash:
        """Send the key's next frame to everybody."""
        number = self._sequences[job, key] = self._sequences.get((job, key), -1) + 1
        sealed = seal(ms.Frame(NETWORK, job, key, 1, number, entries))
        assert self.machine.node is not None
        self.machine.send(self.machine.node.membership.present(), ms.Deliver(sealed))
        return ms.frame_hash(sealed)


class Intruder(Forger):
    """Votes for junk without claiming anything."""

    claims = False


class Failer(Forger):
    """Claims units and reports that they cannot be run."""

    def _answer(self, job: Job, group: Sequence[PeerId], numbers: Sequence[int]) -> None:
        for key in group:
            self._say(job.id, key, *(ms.Failure(number, 0, "model: no") for number in numbers))


class Staller(Forger):
    """Claims units and commits, but never reveals; other keys take over when those are ignored."""

    def _again(self, job: Job, number: int, used: dict[PeerId, bool]) -> bool:
        publisher = self.machine.world.by_peer[job.manifest.publisher]
        now = publisher.clock.monotonic(self.machine.world.kernel.now)
        return not job.settlement.flying(number, now, used.__contains__)

    def _answer(self, job: Job, group: Sequence[PeerId], numbers: Sequence[int]) -> None:
        items = self._junk(job, numbers)
        for key in group:
            self._commit(job.id, key, items)


class Squatter(Staller):
    """Only claims units; other keys take over when the claims lapse."""

    def _answer(self, job: Job, group: Sequence[PeerId], numbers: Sequence[int]) -> None:
        pass
