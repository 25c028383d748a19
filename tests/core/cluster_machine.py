"""The simulator's machine with a stricter driver, private jobs and scripted faults.

The simulator syncs all writes of a batch before its other effects. This driver performs effects one
by one in the core's order, so a node can die between any two, and a wrong order is caught.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.ids import JobId, PeerId, sha256
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.names import MAX_ANNOUNCEMENT_BYTES, MAX_MESSAGE_BYTES
from p2pfleet.sim import machine
from p2pfleet.sim.compute import Answer, Task
from p2pfleet.sim.kernel import Clock
from p2pfleet.sim.scenario import MachineKind
from p2pfleet.sim.signatures import heard, signed
from tests.core.cluster_disk import Disk
from tests.core.samples import CAPABILITY, NETWORK, OWNER, peer, unseal

if TYPE_CHECKING:
    from tests.core.cluster import Cluster


class Machine(machine.Machine):
    """A liar answers wrongly in ``kind.rate`` of the units; liars with equal ``lies`` agree."""

    disk: Disk

    def __init__(self, cluster: Cluster, name: str, kind: MachineKind, lies: str) -> None:
        super().__init__(cluster.world, len(cluster.machines), name, kind, skew=0, drift=0)
        self.cluster, self.lies = cluster, lies
        self.peer, self.disk = peer(name), Disk()
        self.capability = CAPABILITY
        if kind.numeric_class:
            self.capability = Capability("A", sha256(kind.numeric_class.encode()), "1.32.0")
        self.executed: list[Task] = []
        self._unlocked: set[Task] = set()  # units of private jobs whose keys are here
        self._locked: dict[Task, ef.Execute] = {}  # and those that wait for their keys

    def start(self) -> None:
        kernel = self.world.kernel
        self._unlocked, self._locked = set(), {}
        roles = ("volunteer",) if self.kind.slots else ("publisher",)
        consent = Consent(self.capability, trusted=self.cluster.trusted, owner=OWNER)
        self.node = Node.create(self.peer, NETWORK, self.kind.slots, roles, consent)
        self.clock = Clock(kernel.random.randrange(10**9), 0, 0)
        wall_ms, sampling_secret = self.clock.wall(kernel.now), kernel.random.randbytes(32)
        self.tell(
            ev.Started(self.disk.next_incarnation(wall_ms), wall_ms, "test", (), sampling_secret)
        )
        for event in list(self.disk.restore(self.peer)):
            self.tell(event)
        self.world.network.rewire(self.number)

    def tell(self, event: ev.Event) -> None:
        if isinstance(event, ev.JobOpened):
            event = self._opened(event)
        if self.node is None:
            return
        if self.cluster.snapshots:
            self.node = msgspec.msgpack.decode(msgspec.msgpack.encode(self.node), type=Node)
        life, now = self.life, self.clock.monotonic(self.world.kernel.now)
        effects = self.node.handle(event, now)
        self.world.trace.step(now, self.number, self.name, event, effects)
        for effect in effects:
            if self.dies_after is not None:
                self.dies_after -= 1
                if self.dies_after < 0:
                    self.crash()
                    return
            if isinstance(effect, ef.Write):
                self.disk.save(effect)
            else:
                self._act(effect)
            if self.life != life:
                return
        if isinstance(event, ev.Tick) and self.node.restored:
            deadline = self.node.deadline()
            assert deadline is None or deadline > now, "it spins"
        self._plan_tick()

    def _opened(self, event: ev.JobOpened) -> ev.Event:
        """Make all inputs available; a private job opens only for the chosen peers."""
        job, stored = event.job, self.disk.jobs[event.job]
        self.disk.inputs[job] = dict.fromkeys(range(unseal(stored.manifest).manifest.units), True)
        if job in self.cluster.private:
            chosen, delegate = self.cluster.private[job]
            if chosen and self.peer not in chosen and not stored.own:
                return ev.JobUnavailable(job, "others were chosen", final=True)
            self.tell(ev.InputsKnown(job, (), chosen, delegate))
        return event

    def _act(self, act: ef.Act) -> None:
        match act:
            case ef.Sign(body=body):
                return self.tell(signed(self.peer, body))
            case ef.HandSecret(job=job):
                return self.send((act.peer,), ms.Entrust(job, bytes(112), act.rows))
            case ef.AskKeys(job=job):
                return self._keys(act.peer, ms.KeysWanted(job, bytes(32), act.units))
            case ef.GiveKeys(job=job):
                self._check_keys(act)
                return self._keys(act.peer, ms.UnitKeys(job, act.units, bytes(80)))
            case ef.Unlock(job=job):
                for task in ((job, unit) for unit in act.units):
                    self._unlocked.add(task)
                    if task in self._locked:
                        self.compute.act(self._locked.pop(task))
                return None
            case ef.Execute(job=job, unit=unit) if job in self.cluster.private:
                if (job, unit) not in self._unlocked and not self.disk.jobs[job].own:
                    self._locked[job, unit] = act
                    return None
            case ef.Withdraw(job=job):
                self._drop_keys([(job, unit) for unit in act.units])
            case ef.ShutJob(job=job):
                self._drop_keys([t for t in (*self._locked, *self._unlocked) if t[0] == job])
            case ef.Gossip(sealed=sealed):
                assert self.disk.holds(sealed), "announced before it was durable"
                assert len(encode(sealed)) <= MAX_ANNOUNCEMENT_BYTES
            case ef.PublishRecord(sealed=sealed):
                assert self.disk.holds(sealed), "announced before it was durable"
        return super()._act(act)

    def _check_keys(self, act: ef.GiveKeys) -> None:
        given = {(unit, act.peer) for unit in act.units}
        assert given <= self.disk.keys_given[act.job], "given before it was written down"
        assert self.node is not None
        leases = self.node.jobs[act.job].settlement.leases
        now = self.clock.monotonic(self.world.kernel.now)
        for unit in act.units:
            assert act.peer in leases.claimants(unit, now), "given without a claim"
        if not self.disk.jobs[act.job].own:
            assert act.secret == self.disk.delegations[act.job].box != b"", "not durable"

    def _keys(self, target: PeerId, message: ms.KeysWanted | ms.UnitKeys) -> None:
        """Send a key request or reply; a delegate sends its own to itself."""
        if target == self.peer:
            self._tell_next(heard(target, message))
        else:
            self.send((target,), message)

    def _drop_keys(self, tasks: list[Task]) -> None:
        for task in tasks:
            self._unlocked.discard(task)
            self._locked.pop(task, None)

    def _tell_next(self, event: ev.Event | None) -> None:
        assert event is not None
        life = self.life
        self.world.kernel.later(0, lambda: self.tell(event) if self.life == life else None)

    def send(self, peers: Sequence[PeerId], message: ms.Message) -> None:
        assert list(peers) == sorted(peers)
        assert all(target in self.cluster.machines for target in peers)
        message = decode(encode(message), ms.Message, MAX_MESSAGE_BYTES)
        match message:
            case ms.Deliver(sealed=sealed):
                assert self.disk.holds(sealed), "announced before it was durable"
            case ms.Entrusted(answer="kept"):
                assert self.disk.delegations[message.job].box, "said before it was durable"
        assert heard(self.peer, message) is not None, "the receiver would refuse it"
        super().send(peers, message)

    def answer(self, job: JobId, unit: int) -> Answer | None:
        self._drop_keys([(job, unit)])
        self.executed.append((job, unit))
        fault = self.cluster.fault(self, (job, unit))
        if fault is not None:
            self._tell_next(fault)
            return None
        if self.lies and self.behaviour.share(job, unit, self.peer):
            return self.behaviour.wrong(job, unit, self.lies.encode()), True
        return super().answer(job, unit)
