"""Check the invariants of each machine's state after every step.

The units that a step touched are checked at once. A full recount takes time proportional to the
job, so it runs on every 128th step of a machine and at the end.
"""

from collections.abc import Sequence

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.needs import CLASS, class_need
from p2pfleet.core.rules.shards import SERVED_MAX
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.state.publisher.publisher import FETCHES_MAX
from p2pfleet.core.state.voting.unit_states import DECIDED
from p2pfleet.core.state.voting.units import PRUNED, Unit
from p2pfleet.sim.checkers.checker import Checker
from p2pfleet.sim.cluster import Cluster
from p2pfleet.sim.machine import Machine

RECOUNT_STEPS = 128
STATES = ("open", "certified", "contested", "settled", "failed")


class Invariants(Checker):
    """Checks that counters match their contents, queues are bounded, and timers advance."""

    name = "invariants"

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._steps: dict[int, int] = {}

    def stepped(self, machine: Machine, event: ev.Event, effects: Sequence[ef.Effect]) -> None:
        node = machine.node
        if node is None:
            return
        if type(event) is ev.Tick:
            now = machine.clock.monotonic(self.cluster.kernel.now)
            deadline = node.deadline()
            if node.restored and deadline is not None and deadline <= now:
                self.violated(machine.name, "asks for another tick immediately")
        for effect in effects:
            if type(effect) is ef.Send:
                if list(effect.peers) != sorted(effect.peers):
                    self.violated(machine.name, "sends to peers out of order")
            elif type(effect) is ef.SaveUnits and effect.job in node.jobs:
                job = node.jobs[effect.job]
                for row in effect.rows:
                    self._unit(machine, job, row.unit, job.settlement.units[row.unit])
                    if row.state == "settled" and job.own:
                        self._pinned(machine, node, job, row.unit)
        count = self._steps[machine.number] = self._steps.get(machine.number, 0) + 1
        if count % RECOUNT_STEPS == 0:
            self.recount(machine, node)

    def at_end(self) -> None:
        for machine in self.cluster.machines:
            if machine.node is not None:
                self.recount(machine, machine.node)

    def recount(self, machine: Machine, node: Node) -> None:
        """Recompute the node's counters from its state, and compare them."""
        if set(node.registry.open) & set(node.registry.ended):
            self.violated(machine.name, "a job is open and ended")
        for job in node.jobs.values():
            self._job(machine, job)
        for (_, peer), record in node.reputations.current.items():
            if record.agreed < 0 or record.contradicted < 0 or record.milli < 0:
                name = self.cluster.world.party(peer).name
                self.violated(machine.name, f"its record of {name} is negative")

    def _job(self, machine: Machine, job: Job) -> None:
        settlement = job.settlement
        counts = dict.fromkeys(STATES, 0)
        votes = settlement.pruned_votes
        for number, unit in settlement.units.items():
            self._unit(machine, job, number, unit)
            counts[unit.state] = counts.get(unit.state, 0) + 1
            votes += sum(map(len, unit.votes.values()))
        counts["open"] += job.manifest.units - len(settlement.units)
        for state, count in counts.items():
            if settlement.count(state) != count:
                text = f"counts {settlement.count(state)} units as {state}, there are {count}"
                self.violated(machine.name, text, job.id)
        if settlement.votes != votes:
            text = f"counts {settlement.votes} votes, there are {votes}"
            self.violated(machine.name, text, job.id)
        if job.publisher is not None and len(job.publisher.fetching) > FETCHES_MAX:
            self.violated(machine.name, "has too many fetches in flight", job.id)
        if job.manifest.shards > 1 and machine.node is not None and machine.node.restored:
            self._shards(machine, job)
        if job.volunteer is not None:
            both = sorted(set(job.volunteer.held) & set(job.volunteer.answers.known))
            if both:
                self.violated(machine.name, "claims a unit that it answered", job.id, both[0])

    def _pinned(self, machine: Machine, node: Node, job: Job, number: int) -> None:
        """Check that a pinned job counts no voter that declares another numeric class."""
        unit = job.settlement.units[number]
        if unit.audit is None and any(need.startswith(CLASS) for need in job.needs):
            classes = {node.membership.numeric_class(peer) for peer in unit.voters_for} - {b""}
            if any(class_need(each) not in job.needs for each in classes):
                self.violated(machine.name, "counted a vote of another class", job.id, number)

    def _shards(self, machine: Machine, job: Job) -> None:
        """Check the decided counts per shard, and that a volunteer keeps only shards it served."""
        settlement = job.settlement
        decided: dict[int, int] = {}
        for number, unit in settlement.units.items():
            shard = settlement.shard(number)
            decided[shard] = decided.get(shard, 0) + (unit.state in DECIDED)
            if shard not in job.shards.known and job.publisher is None:
                self.violated(machine.name, "has a unit of a shard that it never served", job.id)
        for shard, count in decided.items():
            if settlement.decided.get(shard, 0) != count:
                text = f"counts {settlement.decided.get(shard, 0)} decided units, there are {count}"
                self.violated(machine.name, text, job.id)
        if job.publisher is None and len(job.shards.served) > SERVED_MAX:
            self.violated(machine.name, "serves too many shards", job.id)

    def _unit(self, machine: Machine, job: Job, number: int, unit: Unit) -> None:
        wrong = ""
        if unit is PRUNED:
            wrong = "" if unit == Unit("settled") else "was changed after it was pruned"
        elif not 0 <= number < job.manifest.units:
            wrong = "is not a unit of the job"
        elif unit.state not in STATES:
            wrong = f"has an invalid state: {unit.state}"
        elif (unit.certificate is not None) != (unit.state in ("certified", "settled")):
            wrong = f"is {unit.state} {'with' if unit.certificate else 'without'} a certificate"
        elif unit.state == "failed" and not unit.reason:
            wrong = "failed without a reason"
        elif not unit.failures.keys().isdisjoint(unit.votes):
            wrong = "has a vote and a failure of one peer"
        elif not unit.votes.keys() <= unit.commits.keys():
            wrong = "has a vote without a commitment"
        if wrong:
            self.violated(machine.name, wrong, job.id, number)
