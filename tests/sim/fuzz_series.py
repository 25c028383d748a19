"""The random adversary's longest case: a task in parts that reuses rows, among trusted sleepers."""

import random
from unittest.mock import patch

from msgspec.structs import replace

from p2pfleet.core import events as ev
from p2pfleet.core.rules import terms
from p2pfleet.sim.cluster import Cluster
from p2pfleet.sim.run import simulate
from p2pfleet.sim.scenario import Expectation, JobPlan, MachineKind, Scenario
from tests.sim.task_table import results, table_bound

PARTS = (30, 60, 90)


def scenario(seed):
    """The earlier task, whose rows are reused. Even seeds have the rule ``trusted``."""
    chance = random.Random(seed)
    weighed = {"confidence": terms.TASK_CONFIDENCE, "assume_faulty": terms.TASK_FAULTY}
    sleepers = MachineKind(
        name="sleeper", count=chance.choice((1, 2, 3)), history=chance.choice((0, 40, 40)),
        adversary=chance.choice(("liar", "colluder", "on-off")), numeric_class=chance.choice("ab"),
        rate=chance.choice((0.02, 0.1, 0.3, 1.0)), items=chance.choice((0, 1, 1)),
        after_ms=chance.randrange(20_000),
    )  # fmt: skip
    machines = (
        MachineKind(name="publisher", slots=0, unit_ms=(400, 600), cores=4),
        MachineKind(name="honest", count=2),
        sleepers,
        MachineKind(name="faulty", slots=0, adversary="fuzzer", keys=chance.choice((2, 8, 40))),
    )
    plan = JobPlan(
        "publisher-0", 60, quorum=1, ringers=0, divergent=0.5, rows=(10, chance.choice((10, 100))),
        audit=chance.choice((0.02, 0.05)), batch=chance.choice((0, 2)),
        own_cores=chance.choice((0, 1)), **({} if seed % 2 else weighed),
    )  # fmt: skip
    return Scenario(
        name="series, quorum 1" if seed % 2 else "series, weighed",
        machines=machines,
        jobs=(plan,),
        expect=Expectation(wrong_settled_max=10_000, within_ms=3_600_000),
    )


class Task(Cluster):
    """Publishes the parts after the earlier task, and then the items that caught keys voided."""

    def over(self):
        node, plan = self.machines[0].node, self.scenario.jobs[0]
        if not self.published:
            return False
        parts = len(self.published) - 1
        if parts < len(PARTS) and len(node.jobs) < (terms.OPEN_PARTS if parts else 1):
            self._continue(replace(plan, units=PARTS[parts]))
        if not super().over():
            return False
        size = self.world.batches.size
        items = sum(size(job, one[0]) for job in self.published for one in results(self, job))
        if missing := plan.units + sum(PARTS) - items:
            self._continue(replace(plan, units=missing))
        return not missing

    def _continue(self, plan):
        self._publish(len(self.published), plan)
        _, *before, job = self.published
        if before:
            self.machines[0].tell(ev.SeriesContinued(job, before[-1], relaxes=True))
            self.machines[0].tell(ev.TaskStarted(job, self.published[before[0]].issued_ms))


def run(seed):
    """Simulate one seed. The table reuses half of the earlier rows, and all wrong ones."""
    made = []
    with patch("p2pfleet.sim.run.Cluster", lambda *how: made.append(Task(*how)) or made[0]):
        outcome = simulate(scenario(seed), seed)
    task, earlier = made[0], next(iter(made[0].published))
    bound = table_bound(task, lambda job, unit, wrong: job != earlier or unit % 2 or wrong)
    size = task.world.batches.size
    units = sum(size(job, n) for job, one in task.published.items() for n in range(one.units))
    return replace(outcome, bounds=(bound,), units=units)
