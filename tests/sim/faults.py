"""Count the wrong rows that faulty volunteers get into a MiniLM task on home lines.

    python -m tests.sim.faults
    python -m tests.sim.faults --hours 6 --only "sleeper, 1 %" --terms trusted

Five volunteers stay for the whole task. A sleeper is trusted from earlier jobs, and begins to lie
after a tenth of the task. The rows that caught keys voided are computed again, as by the command.
"""

import argparse
import hashlib
from statistics import mean
from typing import NamedTuple

from msgspec.structs import replace

from p2pfleet.core import events as ev
from p2pfleet.core.model.record import MILLI, Record
from p2pfleet.sim.home.run import Home
from p2pfleet.sim.home.setting import WORKLOADS, Setting
from p2pfleet.sim.kernel import uncollected
from tests.sim.task_table import results, table_bound

ROWS = 288_000


class Fault(NamedTuple):
    """So many ``keys`` falsify a share of the ``rows`` (at least one) in a share of ``batches``."""

    keys: int = 1
    rows: float = 1.0
    batches: float = 1.0
    sleeps: bool = False
    foreign: bool = False


FAULTS = {
    "none": Fault(keys=0),
    "liar of another class": Fault(foreign=True),
    "sleeper, all rows": Fault(sleeps=True),
    "sleeper, 1 %": Fault(rows=0.01, sleeps=True),
    "flaky": Fault(rows=0, batches=0.2),
    "two colluders, 6 %": Fault(keys=2, rows=0.06, sleeps=True),
}


class FaultyHome(Home):
    def __init__(self, fault, rows, quorum, seed, **more):
        setting = replace(
            Setting(volunteers=5, quorum=quorum, arrive_s=0, stay_s=0, warm=True), **more
        )
        super().__init__(replace(WORKLOADS["minilm"], rows=rows), setting, seed)
        self.fault, self.lies = fault, {}
        self.from_ms = rows * self.workload.row_us / 1000 / 20 / 10 if fault.sleeps else 0
        self.liars = (self.volunteers[::-1] if fault.foreign else self.volunteers)[: fault.keys]
        self.world.batches.wrong_rows = lambda job, unit, digest: self.lies[digest]
        for liar in self.liars:
            self._corrupt(liar)
            if fault.sleeps:
                self.laptop.disk.records["any", liar.peer] = Record(40, 0, 40 * MILLI, own=40)

    def _corrupt(self, liar):
        right, fault, chance = liar.behaviour.right, self.fault, self.kernel.random

        def answer(job, unit):
            mark = hashlib.sha256(job + unit.to_bytes(4)).digest()
            if self.kernel.now < self.from_ms or mark[0] >= 256 * fault.batches:
                return right(job, unit)
            rows = self.world.batches.rows(job, unit)
            count = int(fault.rows * rows + chance.random()) if fault.rows else 1
            self.lies.setdefault(mark, set(chance.sample(range(rows), count)))
            return mark if self.lies[mark] else right(job, unit)

        liar.behaviour.right = answer

    def _submit(self, rows):
        super()._submit(rows)
        first, job = next(iter(self.published.values())), next(reversed(self.published))
        self.laptop.tell(ev.TaskStarted(job, first.issued_ms))

    def complete(self, least_share=0.1):
        """Run the task; return its bound, and whether all liars were caught."""
        assert self.run().volunteer_rows >= least_share * self.workload.rows
        while missing := self.workload.rows - self._rows():
            self.settled -= missing
            self._submit(missing)
            with uncollected():
                self.kernel.run(self.kernel.now + 24 * 3_600_000)
            assert self.settled == self.workload.rows
        caught = self.laptop.node.reputations.caught.keys()
        assert caught <= {liar.peer for liar in self.liars}
        return table_bound(self), len(caught) == len(self.liars)

    def _rows(self):
        return sum(rows for job in self.published for _, rows, _ in results(self, job))


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=10)
    parser.add_argument("--hours", type=float, help=f"of the laptop alone, not {ROWS:,} rows")
    parser.add_argument("--only", choices=FAULTS)
    parser.add_argument("--terms", choices=("default", "trusted", "2", "1"), nargs="+")
    asked = parser.parse_args()
    rows = WORKLOADS["minilm"].lasting(asked.hours, 8).rows if asked.hours else ROWS
    for name in [asked.only] if asked.only else FAULTS:
        for terms in asked.terms or ("trusted", "default"):
            quorum = {"default": None, "trusted": terms}[terms] if terms.isalpha() else int(terms)
            runs = [
                FaultyHome(FAULTS[name], rows, quorum, n).complete() for n in range(asked.seeds)
            ]
            wrong, bounds = [b.wrong for b, _ in runs], [b.wrong_share_max for b, _ in runs]
            print(
                f"{name:22} {terms:8} caught in {sum(caught for _, caught in runs)} of "
                f"{len(runs)}; wrong rows: mean {mean(wrong):.1f}, most {max(wrong)}, after a "
                f"catch {sum(b.wrong for b, caught in runs if caught)}; "
                f"bound {min(bounds):.3%} to {max(bounds):.3%}",
                flush=True,
            )


if __name__ == "__main__":
    main()
