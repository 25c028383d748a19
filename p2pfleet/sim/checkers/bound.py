"""Check the error bound that a job prints against the true number of wrong settled results."""

import msgspec

from p2pfleet.core import effects as ef
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.rules import error_bound
from p2pfleet.core.rules.audit import block_units
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate, Manifest
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.sim.checkers.checker import Checker
from p2pfleet.sim.cluster import Cluster
from p2pfleet.sim.machine import Machine

IMPOSSIBLE = 1e-6
"""A bound may miss in one job of twenty, but a miss less probable than this is a violation."""


class PrintedBound(msgspec.Struct, frozen=True):
    """A job's ``wrong_share_max`` beside its settled results, and the wrong and executed ones.

    They are the user's rows, unless the publisher does not know those and counts units.
    """

    wrong_share_max: float
    settled: int
    wrong: int
    executed: int = 0

    @property
    def missed(self) -> bool:
        """Whether more results are wrong than the bound says."""
        return self.wrong > self.wrong_share_max * self.settled


class Bound(Checker):
    """Collects the ``printed`` bounds; ``sim/rates`` judges how often they miss.

    A result is wrong if it differs from the publisher's own beyond the job's tolerance. It is a
    violation if an audit needs anything from a peer, who would learn what was drawn, or if a wrong
    result is drawn and the tally has no miss. ``hit`` is the publisher's ``life`` at that draw.
    """

    name = "bound"

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.printed: list[PrintedBound] = []
        self.hit: dict[JobId, int] = {}

    def acting(self, machine: Machine, act: ef.Act) -> None:
        if not isinstance(act, ef.Execute | ef.CheckItems | ef.Compare) or machine.node is None:
            return
        job = machine.node.jobs.get(act.job)
        judge = None if job is None or job.publisher is None else job.publisher.judge
        if judge is None or act.unit not in judge.settling.drawn:
            return
        if isinstance(act, ef.Compare):
            # Dissenting answers are compared with the certified one, whether it is drawn or not.
            by_own = act.unit in judge.draws and not judge.trials.get(act.unit)
            asks = by_own and act.candidate.sha256 not in machine.disk.outputs.get(act.job, {})
        else:
            asks = act.unit not in machine.disk.inputs.get(act.job, {})
            digest, items = (
                judge.settling.drawn[act.unit],
                judge.settling.lots.drawn[act.unit].items,
            )
            batches, in_rows = self.cluster.world.batches, act.job in machine.disk.rows
            wrong = (batches.wrong_rows if in_rows else batches.falsified)(
                act.job, act.unit, digest
            )
            if machine.compute.verdict(act.job, act.unit, digest) != "same" and wrong & {*items}:
                self.hit[act.job] = machine.life
        if asks:
            self.violated(machine.name, "needs a peer to audit a drawn result", act.job, act.unit)

    def at_end(self) -> None:
        for job, manifest in self.cluster.published.items():
            machine = self.cluster.publisher(job)
            if machine.honest and job in machine.disk.jobs:
                self._check(machine, job, manifest)

    def _check(self, machine: Machine, job: JobId, manifest: Manifest) -> None:
        settled, wrong, uncheckable = self._count(machine, job)
        tally, ppm = machine.disk.jobs[job].audits, manifest.trust.audit_ppm
        items = self.cluster.world.batches.options(job).items or manifest.units
        if job in machine.disk.rows:
            if tally.rows is None or tally.rows.settled != settled:
                self.violated(machine.name, f"miscounts its {settled} settled rows", job)
                return
            items, tally = tally.rows.total, tally.in_rows()
        block = min(block_units(ppm), items) if ppm else 1
        if uncheckable > error_bound.unaudited(tally, settled):
            text = f"counts some of {uncheckable} results as covered whose input it never had"
            self.violated(machine.name, text, job)
        if tally.own > self._by_publisher(machine, job):
            self.violated(machine.name, f"counts {tally.own} own results, but computed fewer", job)
        misses, ended = tally.findings + tally.skipped, machine.disk.jobs[job].state == "completed"
        if ended and not misses and self.hit.get(job) == machine.life:
            self.violated(machine.name, "drew a wrong result, and counts no finding", job)
        share = error_bound.wrong_share_max(tally, block, settled)
        if share is None:
            return
        printed = PrintedBound(share, settled, wrong, tally.executed)
        self.printed.append(printed)
        lucky = error_bound.unfound_limit(block, misses, IMPOSSIBLE, tally.covered)
        if printed.missed and wrong > min(lucky, tally.covered) + error_bound.unaudited(
            tally, settled
        ):
            text = f"{wrong} of {settled} results are wrong, but the printed bound is {share:.2%}"
            self.violated(machine.name, text, job)

    def _by_publisher(self, machine: Machine, job: JobId) -> int:
        """Count the rows of the settled units that the publisher has executed."""
        return sum(
            self.cluster.world.batches.rows(job, number)
            for number, row in machine.disk.jobs[job].units.items()
            if row.state == "settled"
            and decode(row.detail, Certificate, MAX_FRAME_BYTES).audit is not None
        )

    def _count(self, machine: Machine, job: JobId) -> tuple[int, int, int]:
        """Count the settled rows with a result, the wrong ones, and those without an input."""
        batches, settled, wrong, uncheckable = self.cluster.world.batches, 0, 0, 0
        for number, row in machine.disk.jobs[job].units.items():
            if row.state != "settled":
                continue
            certificate = decode(row.detail, Certificate, MAX_FRAME_BYTES)
            spans, failing = batches.spans(job, number), batches.failing(job, number)
            in_rows = job in machine.disk.rows
            results = sum(len(s) if in_rows else 1 for n, s in enumerate(spans) if n not in failing)
            verdict = machine.compute.verdict(job, number, certificate.digest)
            if verdict != "same":
                wrong_ones = batches.wrong_rows if in_rows else batches.falsified
                falsified = len(wrong_ones(job, number, certificate.digest))
                results -= falsified if verdict == "incomplete" else 0
                wrong += falsified if verdict != "incomplete" else 0
            settled += results
            if certificate.audit is None and number not in machine.disk.inputs.get(job, ()):
                uncheckable += results
        return settled, wrong, uncheckable
