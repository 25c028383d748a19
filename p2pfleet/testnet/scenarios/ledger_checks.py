"""Check a scenario's job in the publisher's store after all processes exit."""

from __future__ import annotations

from collections.abc import Sequence

from p2pfleet.core.model.ids import parse_job
from p2pfleet.testnet.cluster import LocalNetwork
from p2pfleet.testnet.scenarios.condition import Condition
from p2pfleet.testnet.scenarios.partitions import PartitionCheck, StoredUnitLedgers
from p2pfleet.testnet.scenarios.scenario import NetworkScenario
from p2pfleet.testnet.scenarios.waste import waste


def judge_books(
    plan: NetworkScenario, network: LocalNetwork, job_text: str, apart: Sequence[PartitionCheck]
) -> list[Condition]:
    """Check the share of wasted executions, and the outcome of units certified in a partition."""
    if plan.expect.wasted_max is None and not apart:
        return []
    from p2pfleet.adapters.store import SqliteStore
    from p2pfleet.core.wire.verified import VerifiedFrame, VerifiedManifest
    from p2pfleet.runtime.crypto.signing import open_sealed

    job = parse_job(job_text)
    publisher = next(node.number for node in network.nodes if node.publisher)
    store = SqliteStore.open(network.folder(publisher) / "node.sqlite")
    try:
        stored = store.job(job)
        opened = [open_sealed(sealed) for sealed in store.job_frames(job)]
    finally:
        store.close()
    assert stored is not None
    manifest = open_sealed(stored.manifest)
    assert isinstance(manifest, VerifiedManifest)
    frames = [
        each.frame
        for each in opened
        if isinstance(each, VerifiedFrame) and each.author != manifest.manifest.publisher
    ]
    found = []
    most = plan.expect.wasted_max
    if most is not None:
        seen = waste(frames, manifest.manifest.units * (plan.job.quorum or 1), plan.slots)
        found.append(
            Condition(
                f"at most {most:.0%} of all executions were wasted",
                seen.share <= most,
                f"{seen.share:.1%}: {seen.finished} were finished and {seen.cut_off} cut off, "
                f"where {seen.needed} were needed",
            )
        )
    ledger = StoredUnitLedgers(network.folder, job).ledger(publisher)
    for each in apart:
        found += each.judge(ledger, frames)
    return found
