"""Adversaries that do not run the core: one machine writes frames for ``keys`` fresh keys.

None of them executes anything. They read the publisher's view of the units (frames are public),
and stop using a key once it is excluded.
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import get_args

import msgspec

from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import Digest, FrameHash, JobId, PeerId
from p2pfleet.core.rules import sortition
from p2pfleet.core.rules.commitment import commitment, seed_hash
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.verified import VerifiedRecord
from p2pfleet.sim.compute import NETWORK, OUTPUT_BYTES, output_of
from p2pfleet.sim.machine import Behaviour, Machine
from p2pfleet.sim.outputs import Lie
from p2pfleet.sim.signatures import opened, peer_of, seal

STEP_MS = 250
ACTIONS = {
    "declare": 0.9,  # another numeric class, or none
    "redeclare": 0.1,  # after its votes
    "delay": 0.2,  # its reveals
    "stall": 0.1,  # never reveal
    "squat": 0.1,  # never commit
    "fail": 0.1,  # report a failure instead
    "withhold output": 0.1,  # for a while, or for good
    "withhold input": 1.0,  # of the units that it lied about
    "dissent": 0.2,  # vote on units that others have answered
    "endorse": 0.3,  # another key's answer
    "withdraw": 0.05,  # any result, by contradicting itself
    "outvote": 0.5,  # withdraw by rival votes instead
    "withdraw drawn": 1.0,  # a wrong result that the publisher has drawn
    "false length": 0.1,
    "false commitment": 0.1,
    "false draft": 0.5,
    "leave": 0.1,  # and mostly return
}
"""How often each action is taken when it is enabled."""
QUIET = ("declare", "withhold input", "withdraw drawn")
"""Actions that expose no key before an audit does. Half of the runs have each."""
FUZZ_STEP_MS = 100
UNITS_A_STEP = 4
"""The most units that a fresh key may claim."""
WAIT_MS = (500, 40_000)


class Forger(Behaviour):
    """Claims a share ``rate`` of the units and votes for junk, with enough keys to certify it.

    It stays within the allowance, and spreads the units over all keys, so that exposing some of
    them reopens as little as possible.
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
        machine.later(STEP_MS, self._step)

    def _step(self) -> None:
        machine, world = self.machine, self.machine.world
        assert machine.node is not None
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
        machine.later(STEP_MS, self._step)

    def _greet(self, publisher: PeerId, record: ms.PeerRecord) -> None:
        """Connect every key to the publisher, so that it can fetch their outputs."""
        other = self.machine.world.by_peer[publisher]
        for key in self._keys:
            verified = opened(seal(msgspec.structs.replace(record, peer=key)), VerifiedRecord)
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
        for place, number in enumerate(self._targets[job.id] if keys else ()):
            unit = settlement.units.get(number)
            used = self._used.get((job.id, number), {})
            group = groups[(place + len(used)) % len(groups)]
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


class Fuzzer(Forger):
    """Answers a few units at each step, and draws its behaviour at random from ``ACTIONS``.

    Each run enables a random subset of them (swarm testing), because most actions expose the keys
    that take them and would hide what the others achieve. The fuzzer may even see which results the
    publisher has drawn, which stands for any side channel.
    """

    def started(self) -> None:
        chance = self._chance = self.machine.world.kernel.random
        share = chance.choice((0.0, 0.1, 0.5))
        self._actions = {
            action: rate
            for action, rate in ACTIONS.items()
            if chance.random() < (0.5 if action in QUIET else share)
        }
        self._lies: Sequence[Lie] = chance.choice(
            (("different",), ("near",), chance.sample(get_args(Lie), 2), get_args(Lie))
        )
        self._rate = chance.choice((0.05, 0.15, 0.3, 0.5, 1.0))
        self._least_rows = chance.choice((0, 10, 10))
        self._items = chance.choice((0, 1, 3))
        self._pace = chance.choice((0.3, 1.0, 1.0))
        self._loyalty = chance.choice((0.0, 0.0, 0.9))
        self._sequences, self._answered = {}, {}
        self._classes: dict[PeerId, bytes] = {}
        self._group: list[PeerId] = []
        self._reveals: dict[tuple[JobId, int, Digest], list[tuple[PeerId, ms.Reveal]]] = {}
        self._withheld: set[Digest] = set()
        self._met: dict[PeerId, int] = {}
        self._records = 0
        self.machine.later(FUZZ_STEP_MS, self._step)

    def gives(self, output: Digest) -> bool:
        return output not in self._withheld

    def _does(self, action: str) -> bool:
        return self._chance.random() < self._actions.get(action, 0.0)

    def _later(self, act: Callable[..., None], *what: object) -> None:
        kernel = self.machine.world.kernel
        kernel.later(kernel.draw(WAIT_MS), act, *what)

    def _step(self) -> None:
        machine, world = self.machine, self.machine.world
        assert machine.node is not None
        for job_id, manifest in world.manifests.items() if self.active else ():
            publisher = world.by_peer[manifest.publisher]
            if job_id not in machine.disk.inputs:  # any volunteer can fetch them
                machine.disk.inputs[job_id] = dict.fromkeys(range(manifest.units), True)
            if publisher.on and self._met.get(publisher.peer) != publisher.life:
                self._met[publisher.peer] = publisher.life
                for key in self._classes:
                    self._connect(publisher, key)
            # Frames are public, so it knows what any participant knows.
            views = (m.node.jobs.get(job_id) for m in (publisher, *world.machines) if m.node)
            job = next((view for view in views if view is not None and view.joined), None)
            if job is not None and machine.node.membership.own is not None:
                self._withdraw(job, publisher)
                if self._chance.random() < self._pace:
                    self._work(job, publisher)
        machine.later(FUZZ_STEP_MS, self._step)

    # ---- keys --------------------------------------------------------------------------------

    def _keys_for(self, job: Job, publisher: Machine, fresh: bool = False) -> list[PeerId]:
        """Return as many keys as certify a unit; none once they are used up."""
        settlement, machine = job.settlement, self.machine
        spent = not settlement.excluded.keys().isdisjoint(self._group)
        if self._group and not (fresh or spent) and self._chance.random() < self._loyalty:
            return self._group
        if len(self._classes) + settlement.of_newcomers > machine.kind.keys:
            return [] if fresh or spent else self._group
        self._group = []
        for _ in range(settlement.of_newcomers):
            key = peer_of(f"{machine.name}, key {len(self._classes)}")
            machine.world.by_peer[key] = machine.world.network.by_peer[key] = machine
            self._group.append(key)
            self._declare(publisher, key, self._does("declare"))
        return self._group

    def _declare(self, publisher: Machine, key: PeerId, another: bool) -> None:
        classes = (bytes(32), bytes(32), bytes(32), b"") if another else (publisher.numeric_class,)
        self._classes[key] = self._chance.choice(classes)
        self._connect(publisher, key)

    def _connect(self, publisher: Machine, key: PeerId) -> None:
        node = self.machine.node
        if node is None or node.membership.own is None:
            return
        self._records += 1
        own = node.membership.own.record
        capability = msgspec.structs.replace(own.capability, numeric_class=self._classes[key])
        record = msgspec.structs.replace(
            own, peer=key, capability=capability, sequence=own.sequence + self._records
        )
        verified = opened(seal(record), VerifiedRecord)
        if publisher.node is not None and key not in publisher.node.membership.connected:
            publisher.hear(ev.PeerConnected(key))
        publisher.hear(ev.HelloReceived(key, verified))

    # ---- answers -----------------------------------------------------------------------------

    def _work(self, job: Job, publisher: Machine) -> None:
        settlement, units = job.settlement, job.settlement.units
        party = self.machine.world.party
        if self._does("dissent"):
            voted = [n for n, unit in units.items() if unit.votes and not unit.final]
            numbers = self._chance.sample(voted, min(len(voted), UNITS_A_STEP))
        else:
            order: Iterable[int] = range(job.manifest.units)
            if self._least_rows and job.id in publisher.disk.rows:
                order = sorted(order, key=lambda n: -self.machine.world.batches.rows(job.id, n))
            free = (
                n
                for n in order
                if (n not in units or (units[n].state == "open" and not units[n].votes_for))
                and not any(party(peer).honest for peer in settlement.leases.units.get(n, ()))
            )
            numbers = list(islice(free, UNITS_A_STEP))
        keys = self._keys_for(job, publisher) if numbers else []
        numbers = [n for n in numbers if n not in units or units[n].commits.keys().isdisjoint(keys)]
        if keys and numbers:
            self._vote(job, keys, {n: self._output(job.id, n) for n in sorted(numbers)})
        for key in keys:
            if self._does("redeclare"):
                self._later(self._declare, publisher, key, True)
            if self._does("leave"):
                publisher.hear(ev.PeerDisconnected(key))
                # A publisher without its inputs rightly waits for a voter until the job expires.
                if self._chance.random() < 0.8 or self.machine.world.detached:
                    self._later(self._connect, publisher, key)

    def _output(self, job: JobId, number: int, lie: bool = False) -> Digest:
        disk, digest = self.machine.disk, self.right(job, number)
        batches = self.machine.world.batches
        rows, items = batches.rows(job, number), batches.size(job, number)
        greedy = self._least_rows and rows > items  # it spoils all rows of the large units only
        rate = self._rate if not greedy or rows >= self._least_rows * items else 0
        if lie or self._chance.random() < rate:
            digest = Digest(self._chance.randbytes(32))
            batches.lie(digest, 0 if greedy else self._items, self._chance.choice(self._lies))
            if self._does("withhold input"):
                disk.inputs[job].pop(number, None)
        if self._does("withhold output"):
            self._withheld.add(digest)
            if self._chance.random() < 0.5:
                self._later(self._withheld.discard, digest)
        disk.outputs.setdefault(job, {})[digest] = OUTPUT_BYTES
        return digest

    def _vote(self, job: Job, keys: Sequence[PeerId], digests: dict[int, Digest]) -> None:
        units = job.settlement.units
        for key in keys:
            self._say(job.id, key, ms.Claim(tuple(digests)))
            if job.settlement.drafting and self._does("false draft"):
                self._say(job.id, key, *(ms.Draft(n, self._chance.randbytes(64)) for n in digests))
        if self._does("squat"):
            return
        if self._does("fail"):
            for key in keys:
                self._say(job.id, key, *(ms.Failure(n, 0, "model: no") for n in digests))
            return
        attempts = {n: units[n].attempt if n in units else 0 for n in digests}
        said: list[tuple[ms.RevealItem, ...]] = []
        made = []
        for key in keys:
            own = digests
            if said and job.settlement.soft and self._does("endorse"):
                own = {n: self._output(job.id, n, lie=True) for n in digests}
            length = OUTPUT_BYTES + self._does("false length")
            items = tuple(ms.RevealItem(n, attempts[n], own[n], length) for n in own)
            held = items
            if self._does("false commitment"):
                held = tuple(
                    msgspec.structs.replace(one, digest=Digest(bytes(32))) for one in items
                )
            said.append(items)
            made.append(self._commit(job.id, key, held))
        seen = tuple(sorted(frame for frame, _ in made))
        for key, items, (frame, seed) in zip(keys, said, made, strict=True):
            reveal = ms.Reveal(frame, 0, seed, items, seen)
            if self._does("delay"):
                self._later(self._reveal, job.id, key, reveal, digests)
            elif not self._does("stall"):
                self._reveal(job.id, key, reveal, digests)

    def _reveal(
        self, job: JobId, key: PeerId, reveal: ms.Reveal, digests: dict[int, Digest]
    ) -> None:
        if self.machine.node is None:
            return
        frame = self._say(job, key, reveal)
        for place, item in enumerate(reveal.items):
            digest = digests[item.unit]
            self._reveals.setdefault((job, item.unit, digest), []).append((key, reveal))
            if item.digest != digest:
                own = ms.VoteRef(frame, 0, place)
                self._say(job, key, ms.Endorse(item.unit, item.attempt, own, digest))

    def _withdraw(self, job: Job, publisher: Machine) -> None:
        drawn = {} if job.publisher is None else job.publisher.judge.settling.drawn
        chosen = [
            (job.id, number, digest)
            for number, digest in drawn.items()
            if digest != self.right(job.id, number) and self._does("withdraw drawn")
        ]
        if self._reveals and self._does("withdraw"):
            chosen.append(self._chance.choice(list(self._reveals)))
        for job_id, number, digest in chosen:
            reveals = self._reveals.pop((job_id, number, digest), [])
            if reveals and job_id == job.id and self._does("outvote"):
                rivals = self._keys_for(job, publisher, fresh=True)
                self._vote(job, rivals, {number: self._output(job_id, number, lie=True)})
                continue
            for key, reveal in reveals[:1]:
                other = msgspec.structs.replace(reveal.items[0], digest=Digest(bytes(32)))
                self._say(
                    job_id, key, msgspec.structs.replace(reveal, items=(other, *reveal.items[1:]))
                )
                self._group = []
