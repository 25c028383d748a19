"""Check that data is durable before it is announced, and that a restored core matches its disk."""

from p2pfleet.core import effects as ef
from p2pfleet.core.state.voting.units import PRUNED
from p2pfleet.core.wire.messages import Deliver
from p2pfleet.core.wire.verified import VerifiedFrame
from p2pfleet.sim.checkers.checker import Checker
from p2pfleet.sim.cluster import Cluster
from p2pfleet.sim.machine import Machine
from p2pfleet.sim.signatures import unseal


class Durability(Checker):
    """Checks each outgoing signed body, and the core's state after a restart and at the end."""

    name = "durability"
    looks_at = (ef.SaveJobsRecord, ef.SaveSnapshot)

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._records: dict[tuple[int, bytes], bool] = {}

    def synced(self, machine: Machine, write: ef.Write) -> None:
        assert isinstance(write, ef.SaveJobsRecord | ef.SaveSnapshot)
        saved = write.record if isinstance(write, ef.SaveJobsRecord) else write.snapshot
        self._records[machine.number, saved.hash] = True

    def acting(self, machine: Machine, act: ef.Act) -> None:
        if isinstance(act, ef.Gossip):
            sealed = act.sealed
        elif isinstance(act, ef.Send) and isinstance(act.message, Deliver):
            sealed = act.message.sealed
        else:
            return
        verified = unseal(sealed)
        if isinstance(verified, VerifiedFrame):
            stored = machine.disk.jobs.get(verified.frame.job)
            if stored is not None and stored.state != "active":
                return  # the job ended, and its frames were forgotten, in the same transaction
        if (machine.number, sealed.hash) in self._records:
            return  # it may have been forgotten, or replaced, in the same transaction
        if not machine.disk.holds(sealed):
            self.violated(machine.name, "announced data that is not durable")

    def restored(self, machine: Machine) -> None:
        self.compare(machine)

    def at_end(self) -> None:
        for machine in self.cluster.machines:
            if machine.on and not machine.disk.unsynced:
                self.compare(machine)

    def compare(self, machine: Machine) -> None:
        """Compare the core's state with the disk. No transaction may be open."""
        node, disk = machine.node, machine.disk
        if node is None or not node.restored:
            return
        if disk.records != node.reputations.totals:
            self.violated(machine.name, "its reputation records differ from those on disk")
        if sorted(disk.proofs) != sorted(node.reputations.proved):
            self.violated(machine.name, "its proofs of faults differ from those on disk")
        for job_id, job in node.jobs.items():
            if job_id not in disk.jobs:
                self.violated(machine.name, "an open job is not on its disk", job_id)
                continue
            saved = disk.jobs[job_id]
            moves = {
                (unit, peer): kind
                for peer, kinds in node.reputations.updates.get(job_id, {}).items()
                for unit, kind in kinds.items()
            }
            if saved.moves != moves:
                self.violated(machine.name, "its reputation moves are not on disk", job_id)
            if job.publisher is not None and job.publisher.judge.settling.tally != saved.audits:
                self.violated(machine.name, "its audit counts differ from those on disk", job_id)
            for number, unit in job.settlement.units.items():
                row = saved.units.get(number)
                if (row.state if row is not None else "open") != unit.state:
                    text = f"is {unit.state} in the core, on disk {row.state if row else 'open'}"
                    self.violated(machine.name, text, job_id, number)
                elif row is not None and unit is not PRUNED and row != job.settlement.row(number):
                    self.violated(machine.name, "has another certificate on disk", job_id, number)
