"""Check that a job's blobs survive the loss of machines, including the publisher.

When a machine fails permanently, every pack, model and certified output that has been in custody
for a while must remain on another machine, unless more than ``DEATHS`` of its holders failed at
about the same time.
"""

from collections.abc import Iterator, Sequence

from p2pfleet.core import effects as ef
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import Digest, JobId, cid_sha256
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.sim.checkers.checker import Checker
from p2pfleet.sim.cluster import Cluster
from p2pfleet.sim.compute import packs_of
from p2pfleet.sim.machine import Machine

DEATHS = 2
REPLICATED_MS = 90_000
AT_ONCE_MS = 60_000


class Custody(Checker):
    """Checks at each permanent failure. ``since`` is when each blob entered custody."""

    name = "custody"
    looks_at = (ef.SaveJob, ef.SaveUnits)

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.since: dict[tuple[JobId, Digest], int] = {}
        self.deaths: list[tuple[int, Machine]] = []

    def synced(self, machine: Machine, write: ef.Write) -> None:
        now = self.cluster.kernel.now
        if isinstance(write, ef.SaveJob):
            for digest in self._inputs(write.job):
                self.since.setdefault((write.job, digest), now)
        elif isinstance(write, ef.SaveUnits) and machine.honest:
            for digest in _certified(write.rows):
                self.since.setdefault((write.job, digest), now)

    def _inputs(self, job: JobId) -> Iterator[Digest]:
        manifest = self.cluster.published.get(job)
        if manifest is not None:
            yield Digest(cid_sha256(manifest.model))
            yield from packs_of(manifest.salt, manifest.units, manifest.shards)

    def died(self, machine: Machine) -> None:
        now = self.cluster.kernel.now
        self.deaths.append((now, machine))
        lately = [dead for at, dead in self.deaths if now - at <= AT_ONCE_MS]
        for (job, digest), since in self.since.items():
            publisher = self.cluster.publisher(job)
            if now - since < REPLICATED_MS or not publisher.honest or self._over(publisher, job):
                continue
            if digest in publisher.disk.outputs.get(job, {}):
                continue
            there = [m for m in self.cluster.machines if m is not publisher]
            if any(not m.gone and m.disk.has_blob(job, digest) for m in there):
                continue
            had = [m for m in lately if m.disk.has_blob(job, digest)]
            if len(had) <= DEATHS:
                text = f"no volunteer has {digest.hex()[:12]}; {len(had)} holders were lost"
                self.violated(machine.name, text, job)

    @staticmethod
    def _over(publisher: Machine, job: JobId) -> bool:
        stored = publisher.disk.jobs.get(job)
        return stored is None or stored.state != "active"


def _certified(rows: Sequence[ef.UnitRow]) -> Iterator[Digest]:
    for row in rows:
        if row.state == "certified":
            try:
                yield decode(row.detail, Certificate, MAX_FRAME_BYTES).digest
            except Malformed:
                continue
