"""Check safety: a settled result is correct, never changes, and has a valid certificate."""

from p2pfleet.core import effects as ef
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import Digest, JobId
from p2pfleet.core.rules.certificate import check_certificate
from p2pfleet.core.rules.reputation import CAUGHT
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate, Manifest
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.verified import VerifiedFrame, VerifiedSnapshot
from p2pfleet.sim.checkers.checker import Checker
from p2pfleet.sim.cluster import Cluster
from p2pfleet.sim.compute import output_of
from p2pfleet.sim.machine import Machine
from p2pfleet.sim.signatures import opened


class Safety(Checker):
    """Checks each row of a publisher's ledger as it becomes durable.

    ``wrong`` has the items settled with a digest that no honest machine gets, which the scenario
    may allow. A settled unit may never change.
    """

    name = "safety"
    looks_at = (ef.SaveUnits,)

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.settled: dict[tuple[JobId, int], ef.UnitRow] = {}
        self.digests: dict[tuple[JobId, int], Digest] = {}
        self.wrong: dict[tuple[JobId, int], bool] = {}

    def synced(self, machine: Machine, write: ef.Write) -> None:
        assert isinstance(write, ef.SaveUnits)
        if machine.honest and machine.disk.jobs[write.job].own:
            for row in write.rows:
                self._row(machine, write.job, row)

    def recovered(self, job: JobId) -> None:
        self.settled = {key: row for key, row in self.settled.items() if key[0] != job}
        self.wrong = {key: True for key in self.wrong if key[0] != job}

    def _row(self, machine: Machine, job: JobId, row: ef.UnitRow) -> None:
        key = (job, row.unit)
        earlier = self.settled.get(key)
        if earlier is not None:
            if earlier != row:
                text = f"was settled and then {row.state} with a different result"
                self.violated(machine.name, text, job, row.unit)
            return
        if row.state == "failed" and not row.detail:
            self.violated(machine.name, "failed without a reason", job, row.unit)
        if row.state != "settled":
            return
        self.settled[key] = row
        try:
            certificate = decode(row.detail, Certificate, MAX_FRAME_BYTES)
        except Malformed as error:
            self.violated(machine.name, f"settled without a certificate: {error}", job, row.unit)
            return
        if certificate.unit != row.unit:
            text = f"settled under the certificate of unit {certificate.unit}"
            self.violated(machine.name, text, job, row.unit)
        self.digests[key] = certificate.digest
        if certificate.digest not in machine.disk.outputs.get(job, {}):
            self.violated(machine.name, "settled without its output", job, row.unit)
        if certificate.digest not in machine.right_digests(job, row.unit):
            before, batches = len(self.wrong), self.cluster.world.batches
            items = batches.options(job).items_of(row.unit)
            for place in sorted(batches.falsified(job, row.unit, certificate.digest)):
                self.wrong[job, items[place]] = True
            how = batches.how(job, certificate.digest)
            if how == "incomplete" and row.unit in machine.disk.inputs.get(job, {}):
                self.violated(machine.name, "a false failure was settled", job, row.unit)
            if how == "malformed" and job in machine.disk.models:
                self.violated(machine.name, "a malformed output was settled", job, row.unit)
            if how == "misshapen" and job in machine.disk.rows:
                self.violated(machine.name, "an output without its rows was settled", job, row.unit)
            allows = self.cluster.scenario.expect.allows
            if allows(before) and not allows(len(self.wrong)):
                self.violated(machine.name, "a wrong result was settled", job, row.unit)

    def _records(self) -> None:
        """Check that no honest peer was penalised or proved faulty."""
        for machine in self.cluster.machines:
            if machine.node is None or not machine.honest:
                continue
            for job, stored in machine.disk.jobs.items():
                for (unit, peer), kind in stored.moves.items():
                    other = self.cluster.world.party(peer)
                    if other.honest and kind in CAUGHT:
                        text = f"penalised an honest node, {other.name}: {kind}"
                        self.violated(machine.name, text, job, unit)
            for peer in sorted(machine.node.reputations.proved):
                other = self.cluster.world.party(peer)
                if other.honest:
                    self.violated(machine.name, f"has a proof against an honest node, {other.name}")

    def at_end(self) -> None:
        self._records()
        for job, manifest in self.cluster.published.items():
            if self.cluster.publisher(job).honest:
                self._certificates(job, manifest)

    def _certificates(self, job: JobId, manifest: Manifest) -> None:
        """Verify every certificate against the frames that its publisher stored."""
        machine = self.cluster.publisher(job)
        stored = machine.disk.jobs.get(job)
        if stored is None:
            return
        snapshots = {name: opened(one, VerifiedSnapshot) for name, one in stored.snapshots.items()}
        kept = (one for key, one in machine.disk.frames.items() if key[0] == job)
        frames = {frame.hash: frame for frame in (opened(one, VerifiedFrame) for one in kept)}
        for number, row in sorted(stored.units.items()):
            if row.state == "settled":
                certificate = decode(row.detail, Certificate, MAX_FRAME_BYTES)
                output = output_of(certificate.digest)
                fault = check_certificate(manifest, job, certificate, frames, snapshots, output)
                if fault is not None:
                    text = f"its certificate is invalid: {fault}"
                    self.violated(machine.name, text, job, number)
