"""Build a scenario's machines and network, and schedule its jobs and faults."""

from collections.abc import Callable

from p2pfleet.core import events as ev
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import Digest, JobId, cid_of
from p2pfleet.core.model.job import (
    Confidence,
    Exact,
    FixedQuorum,
    Limits,
    QuorumOrOwn,
    StopRule,
    Trust,
)
from p2pfleet.core.model.needs import class_need
from p2pfleet.core.model.permission import FREE, LEAVING, PAUSED
from p2pfleet.core.model.record import MILLI, Record
from p2pfleet.core.rules import audit, error_bound, terms
from p2pfleet.core.rules.admission import ringers_hash
from p2pfleet.core.wire.messages import RINGERS_MAX, Manifest, OpenRingers, Ringer
from p2pfleet.core.wire.verified import VerifiedManifest
from p2pfleet.sim.adversaries import ADVERSARIES
from p2pfleet.sim.compute import INPUT_BYTES, NETWORK, OUTPUT_BYTES, packs_of, right_digest, told_of
from p2pfleet.sim.disk import Disk
from p2pfleet.sim.kernel import WALL_MS, Kernel
from p2pfleet.sim.machine import Machine, World
from p2pfleet.sim.network import Network
from p2pfleet.sim.scenario import Fault, JobPlan, Scenario
from p2pfleet.sim.signatures import opened, seal
from p2pfleet.sim.trace import Trace

MEMORY_BYTES = 2**28
OUTPUT_LIMIT_BYTES = 10_000
MODEL_CLASS = "any"
AUDIT_PPM_MAX = 100_000
"""A scenario's small job stands for a larger one. Audits of all its results would test nothing."""
RETRY_MS = 1_000
JUDGED_MS = 1_000
DETACH_MS = (1_000, 4_000)


class Cluster:
    """The machines and network of a scenario; :attr:`published` has the jobs so far."""

    def __init__(
        self,
        scenario: Scenario,
        kernel: Kernel,
        trace: Trace,
        make: Callable[..., Machine] = Machine,
    ) -> None:
        self.scenario, self.kernel, self.trace = scenario, kernel, trace
        self._make = make
        self.network = Network(kernel, scenario.network)
        self.world = World(kernel, self.network, trace)
        self.world.sync_ms = scenario.disk.sync_ms
        self.published = self.world.manifests
        self.machines = self.world.machines
        self._build()

    def _build(self) -> None:
        clocks, chance = self.scenario.clocks, self.kernel.random
        for kind in self.scenario.machines:
            for number in range(kind.count):
                skew = chance.randint(-clocks.skew_ms, clocks.skew_ms)
                drift = chance.randint(-clocks.drift_ppm, clocks.drift_ppm)
                name = f"{kind.name}-{number}"
                machine = self._make(self.world, len(self.machines), name, kind, skew, drift)
                machine.behaviour = ADVERSARIES[kind.adversary](machine)
                self.machines.append(machine)
        self.world.by_peer = {machine.peer: machine for machine in self.machines}
        self.by_name = {machine.name: machine for machine in self.machines}
        self.network.build(list(self.machines))
        if self.trace.story is not None:
            self.trace.story.names = {machine.peer: machine.name for machine in self.machines}
        for job in self.scenario.jobs:
            publisher = self.by_name[job.publisher]
            self.world.publishers[publisher.peer] = True
            for machine in self.machines:
                passed = machine.kind.history
                if passed and machine is not publisher:
                    record = Record(agreed=passed, milli=passed * MILLI, own=passed)
                    publisher.disk.records[MODEL_CLASS, machine.peer] = record

    def begin(self) -> None:
        """Schedule the machines' starts, the jobs and the faults."""
        for machine in self.machines:
            self.kernel.later(self.kernel.draw((0, 500)), machine.start)
        for number, job in enumerate(self.scenario.jobs):
            self.kernel.at(job.at_ms, self._publish, number, job)
        for number, fault in enumerate(self.scenario.faults):
            self.kernel.at(fault.from_ms, self._strike, number, fault, True)

    # ---- jobs --------------------------------------------------------------------------------

    def _publish(self, number: int, plan: JobPlan) -> None:
        machine = self.by_name[plan.publisher]
        if machine.node is None or not machine.node.restored:
            self.kernel.later(RETRY_MS, self._publish, number, plan)
            return
        issued = machine.clock.wall(self.kernel.now)
        snapshot = machine.node.snapshot_for(MODEL_CLASS) if plan.confidence is not None else None
        salt = self.kernel.random.randbytes(16)
        ringers = self._ringers(machine, plan, salt)
        volunteers = [one for one in self.machines if one.kind.slots and one is not machine]
        cid = cid_of(b"simulated blob %d" % number)
        manifest = Manifest(
            network=NETWORK,
            publisher=machine.peer,
            name=f"job {number}",
            model=cid,
            model_bytes=1000,
            table=cid,
            table_bytes=1000,
            units=plan.batches,
            total_bytes=INPUT_BYTES * plan.units,
            limits=Limits(MEMORY_BYTES, plan.cpu_ms, OUTPUT_LIMIT_BYTES),
            comparison=Tolerance() if plan.tolerance else Exact(),
            stop=_stop(plan),
            shards=min(plan.shards, plan.batches),
            lease_ms=plan.lease_ms,
            issued_ms=issued,
            expires_ms=issued + plan.lasts_ms,
            salt=salt,
            trust=Trust(
                model_class=MODEL_CLASS,
                snapshot=None if snapshot is None else snapshot.hash,
                ringers=None if ringers is None else Digest(ringers_hash(ringers)),
                audit_ppm=_audit_ppm(plan),
                crowd=plan.crowd or max(1, len(volunteers)),
                window_ms=plan.window_ms,
            ),
            work=plan.work,
        )
        verified = opened(seal(manifest), VerifiedManifest)
        job = verified.job
        packs = packs_of(salt, plan.batches, manifest.shards)
        # The holders can share these tables: they are complete, so no fetch adds to them.
        inputs, whole = dict.fromkeys(range(plan.batches), True), dict.fromkeys(packs, True)
        for holder in (machine, *volunteers[: plan.custodians]):
            holder.disk.models[job] = True
            holder.disk.inputs[job], holder.disk.packs[job] = inputs, whole
        machine.disk.pack_sizes[job] = told_of(packs)
        machine.disk.options[job] = plan.options
        machine.disk.needs[job] = self.world.batches.needs[job] = _needs(plan, machine)
        self.world.batches.add(job, plan.options, plan.failing, plan.layout)
        if plan.rows is not None:
            machine.disk.rows[job] = ev.RowsKnown(job, plan.layout, plan.batch)
        if plan.own_cores:
            unit_ms = sum(machine.kind.unit_ms) // 2 * (plan.batch or 1)
            machine.disk.cores_set[job] = ev.OwnCoresSet(job, plan.own_cores, unit_ms)
        self.world.divergent[job] = plan.divergent
        self.world.salts[job] = salt
        if ringers is not None:
            machine.disk.ringers[job] = (ringers.secret, ringers.ringers)
            for ringer in ringers.ringers:
                machine.disk.outputs.setdefault(job, {})[ringer.digest] = OUTPUT_BYTES
        self.published[job] = manifest
        story = self.trace.story
        if story is not None and story.number == number:
            story.job = job
        self._tell(machine, verified, plan)
        if plan.collected_ms:
            self.world.detached = True
            self.kernel.later(self.kernel.draw(DETACH_MS), machine.stop)
            away_ms = max(DETACH_MS[1] + RETRY_MS, plan.collected_ms)
            self.kernel.later(away_ms, self._collect, job, plan)
        else:
            self.kernel.later(5 * RETRY_MS, self._republish, job, verified, plan)

    def _collect(self, job: JobId, plan: JobPlan) -> None:
        """Drop the evicted inputs, and start a detached job's publisher with an empty disk."""
        publisher, chance = self.publisher(job), self.kernel.random
        packs = publisher.packs(job)
        lost = {digest for digest in packs if chance.random() < plan.evicted}
        units = {unit for digest in lost for unit in packs[digest][1]}
        for disk in (machine.disk for machine in self.machines if machine.honest):
            disk.packs[job] = {each: True for each in disk.packs.get(job, ()) if each not in lost}
            disk.inputs[job] = {
                each: True for each in disk.inputs.get(job, ()) if each not in units
            }
        publisher.crash()
        publisher.disk = Disk()
        self.world.witness.recovered(job)
        publisher.start()

    def _ringers(self, machine: Machine, plan: JobPlan, salt: bytes) -> OpenRingers | None:
        """Choose the units whose answers the publisher computes before it publishes."""
        count = plan.ringers
        if count is None:
            count = 0 if plan.confidence is None else terms.ringers_for(plan.units)
        if not count:
            return None
        chance = self.kernel.random
        count = min(-(-count // (plan.batch or 1)), plan.batches, RINGERS_MAX)
        units = sorted(chance.sample(range(plan.batches), count))
        mine = machine.kind.numeric_class
        return OpenRingers(
            chance.randbytes(32),
            tuple(Ringer(unit, right_digest(salt, unit, mine, plan.divergent)) for unit in units),
        )

    @staticmethod
    def _tell(machine: Machine, verified: VerifiedManifest, plan: JobPlan) -> None:
        machine.tell(ev.ManifestReceived(machine.peer, verified))
        if plan.max_wrong is not None:
            machine.tell(ev.BoundRequested(verified.job))
        if verified.job in machine.disk.rows:
            machine.tell(machine.disk.rows[verified.job])
        machine.tell(machine.disk.inputs_known(verified.job))
        known = machine.disk.ringers.get(verified.job)
        if known is not None:
            machine.tell(ev.RingersKnown(verified.job, *known))
        if verified.job in machine.disk.cores_set:
            machine.tell(machine.disk.cores_set[verified.job])

    def _republish(self, job: JobId, verified: VerifiedManifest, plan: JobPlan) -> None:
        """Submit the job again if a crash lost it before it was durable."""
        machine = self.by_name[plan.publisher]
        if job not in machine.disk.jobs:
            self._tell(machine, verified, plan)
            self.kernel.later(5 * RETRY_MS, self._republish, job, verified, plan)

    # ---- faults ------------------------------------------------------------------------------

    def _strike(self, number: int, fault: Fault, first: bool = False) -> None:
        kernel = self.kernel
        if kernel.now > fault.until_ms:
            return
        if not first:
            self._fail(number, fault)
        kernel.later(kernel.draw(fault.every_ms), self._strike, number, fault)

    def _fail(self, number: int, fault: Fault) -> None:
        kernel, chance = self.kernel, self.kernel.random
        there = [m for m in self.machines if fault.machines in ("all", m.kind.name)]
        lasts = kernel.draw(fault.for_ms)
        if fault.kind == "partition":
            count = max(1, round(fault.share * len(there)))
            island = frozenset(machine.number for machine in chance.sample(there, count))
            names = sorted(self.machines[member].name for member in island)
            self.trace.note(kernel.now, "network", f"cuts off {', '.join(names)}")
            self.network.islands[number] = island
            self.network.rewire()
            kernel.later(lasts, self._heal, number, island)
            return
        machine = chance.choice(there)
        if not machine.on:
            return
        if fault.kind in ("pause", "leave"):
            machine.tell(ev.PermissionChanged(PAUSED if fault.kind == "pause" else LEAVING))
            kernel.later(lasts, machine.tell, ev.PermissionChanged(FREE))
        elif fault.kind == "backup":
            kernel.later(lasts, self._put_back, machine, machine.disk.backup())
        elif fault.kind == "die":
            machine.die()
        elif fault.kind == "restart":
            machine.stop()
            kernel.later(lasts + RETRY_MS, machine.start)
        else:
            self._crash(machine)
            kernel.later(lasts, self._power_on, machine)

    def _crash(self, machine: Machine) -> None:
        """Crash the machine now, before its next sync, or between two of its effects."""
        moment = self.kernel.random.randrange(3)
        if moment == 0:
            machine.crash()
        elif moment == 1:
            machine.dies_at_write = True
        else:
            machine.dies_after = self.kernel.random.randrange(6)

    def _put_back(self, machine: Machine, kept: Disk) -> None:
        """Replace the machine's disk with an older backup, and restart it."""
        machine.crash()
        self.trace.note(self.kernel.now, machine.name, "gets an old backup back")
        machine.disk = kept
        self.kernel.later(RETRY_MS, machine.start)

    def _power_on(self, machine: Machine) -> None:
        machine.dies_at_write = False
        machine.dies_after = None
        machine.start()

    def _heal(self, number: int, island: frozenset[int]) -> None:
        if self.network.islands.get(number) is island:
            del self.network.islands[number]
            self.trace.note(self.kernel.now, "network", "is whole again")
            self.network.rewire()

    # ---- queries -----------------------------------------------------------------------------

    @property
    def grace_ms(self) -> int:
        """The time after a job's expiry by which every clock has passed it."""
        return 2 * self.scenario.clocks.skew_ms + JUDGED_MS

    def publisher(self, job: JobId) -> Machine:
        """The machine that published a job."""
        return self.world.by_peer[self.published[job].publisher]

    def over(self) -> bool:
        """Whether every job has been published, and has ended on every running honest machine."""
        if len(self.published) < len(self.scenario.jobs):
            return False
        for job, manifest in self.published.items():
            publisher = self.publisher(job)
            if not publisher.honest:  # it may never close the job, which then expires
                if WALL_MS + self.kernel.now < manifest.expires_ms + self.grace_ms:
                    return False
            elif publisher.node is None or job not in publisher.node.ended:
                return False
            elif job in publisher.disk.jobs and publisher.disk.jobs[job].state == "active":
                return False  # its last lot is not durable yet
        return all(
            machine.node is None or not any(job in machine.node.jobs for job in self.published)
            for machine in self.machines
            if machine.honest
        )


def _needs(plan: JobPlan, publisher: Machine) -> tuple[str, ...]:
    disagree = bool(plan.divergent and not plan.tolerance and _audit_ppm(plan))
    pinned = disagree if plan.pinned is None else plan.pinned
    return (*plan.options.needs, *([class_need(publisher.numeric_class)] if pinned else []))


def _audit_ppm(plan: JobPlan) -> int:
    results = sum(plan.layout.counts) or plan.units
    if plan.max_wrong is not None:
        return audit.ppm_for_block(error_bound.block_for(plan.max_wrong, results))
    usual = min(audit.default_ppm(results), audit.MILLION if plan.or_own else AUDIT_PPM_MAX)
    return usual if plan.audit is None else round(plan.audit * 1_000_000)


def _stop(plan: JobPlan) -> StopRule:
    if plan.confidence is None:
        rule = QuorumOrOwn if plan.or_own else FixedQuorum
        return rule(plan.quorum, plan.replicas_max or terms.replicas_for_quorum(plan.quorum))
    error_ppb = round((1 - plan.confidence) * 1_000_000_000)
    faulty_ppm = round(plan.assume_faulty * 1_000_000)
    most = plan.replicas_max or terms.replicas_for_confidence(faulty_ppm, error_ppb)
    return Confidence(error_ppb, faulty_ppm, most)
