"""Run a cluster of cores to the end of a job, and check its ledger."""

from __future__ import annotations

from typing import Any

from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.model.record import Record
from p2pfleet.core.rules.certificate import check_certificate
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate
from tests.core.cluster import Cluster
from tests.core.samples import output_of, unseal

VOLUNTEERS = ("alice", "bob", "carol", "dave", "erin")


def fleet(seed: int, liars: int = 1, work_ms: int = 300, **how: Any) -> Cluster:
    """One publisher and five volunteers, the last ones of which lie (each in its own way)."""
    cluster = Cluster(seed, **how)
    cluster.add("paula", slots=0)
    for number, name in enumerate(VOLUNTEERS):
        lies = f"lie of {name}" if number >= len(VOLUNTEERS) - liars else ""
        cluster.add(name, lies=lies, work_ms=work_ms)
    return cluster


def check_ledger(cluster: Cluster, job: JobId, publisher: str = "paula") -> None:
    """Every unit is settled with an honest digest, under a certificate that anybody can check."""
    disk = cluster[publisher].disk
    manifest = unseal(disk.jobs[job].manifest).manifest
    frames = {frame.hash: frame for frame in map(unseal, disk.frames_of(job))}
    snapshots = {name: unseal(sealed) for name, sealed in disk.jobs[job].snapshots.items()}
    rows = disk.jobs[job].units
    assert sorted(rows) == list(range(manifest.units))
    for number, row in rows.items():
        assert row.state == "settled"
        certificate = decode(row.detail, Certificate, 65536)
        assert certificate.unit == number
        assert certificate.digest in cluster[publisher].right_digests(job, number)
        output = output_of(certificate.digest)
        assert check_certificate(manifest, job, certificate, frames, snapshots, output) is None


def records(cluster: Cluster, of: str = "paula") -> dict[PeerId, Record]:
    """What a publisher keeps of its peers, over all its jobs that have ended."""
    return {who: record for (_, who), record in cluster[of].disk.records.items()}


def check_records(cluster: Cluster) -> None:
    """What each living node believes of its peers is what its store would tell it, and nobody
    who did nothing wrong is held to have broken the protocol."""
    for machine in cluster.machines.values():
        if machine.node is not None:
            assert machine.node.reputations.totals == machine.disk.records
            assert machine.node.reputations.proved == {}
            assert machine.disk.proofs == {}


def finish(cluster: Cluster, job: JobId, limit_ms: int = 600_000) -> None:
    """The job ends everywhere, and everything about it is right."""
    cluster.run(lambda: cluster.closed(job), limit_ms)
    check_ledger(cluster, job)
    check_records(cluster)


def torment(cluster: Cluster, job: JobId, victims: tuple[str, ...], deaths: int) -> int:
    """Kill machines in the middle of what they do and start them again; returns how often."""
    killed = 0
    for _ in range(deaths):
        name = cluster.random.choice(victims)
        cluster[name].dies_after = cluster.random.randrange(60)
        cluster.wait(cluster.random.randrange(50, 1_500))
        cluster[name].dies_after = None
        if cluster[name].node is None:
            killed += 1
            cluster.start(name)
    return killed
