"""Serve the certificate of one item of an own job, across the job's parts and retries."""

from collections.abc import AsyncIterator
from dataclasses import dataclass

import trio

from p2pfleet.core.errors import ForeignJob, suggest, usage_error
from p2pfleet.core.model.ids import Digest
from p2pfleet.evidence.certificate import proof_at, ranked_units
from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.replies.certificates import CertificateView
from p2pfleet.ports.replies.jobs import JobView
from p2pfleet.ports.store import Store, StoredJob
from p2pfleet.publishing.node.results.outcomes import Outcomes
from p2pfleet.publishing.records.group import JobGroup, Member
from p2pfleet.publishing.records.usage import Uses
from p2pfleet.runtime.crypto.signing import stored_manifest


@dataclass(frozen=True)
class Certificates:
    """Reads a node's store. What the core has decided must be durable first."""

    store: Store
    packs: Packs
    outcomes: Outcomes

    async def of(
        self, job: JobView, group: JobGroup, uses: Uses | None, item: int | None
    ) -> CertificateView:
        """Describe an item's latest result; by default one with a dissenting vote, if any has.

        Raises:
            P2pfleetError: Another node published the job, or it has no such item.
        """
        if not job["own"]:
            raise ForeignJob(
                job["id"],
                f"The job {job['id'][:12]} has another publisher, and only that node keeps its "
                "certificates and audits.",
            )
        items = sum(len(part.items) for part in group.parts)
        if item is None:
            item = min([one async for one in self._ranked(group, uses)], default=(0, 0))[1]
        if not 0 <= item < items:
            raise usage_error(
                f"The job has no unit {item}: "
                + (f"they are numbered from 0 to {items - 1}." if items else "it has none yet."),
                suggest("See `{}`.", f"job show {job['id'][:12]}"),
            )
        member, number = group.latest(item)
        batching = self.outcomes.batching(member.id)
        unit = batching.unit_of(number)
        await self.outcomes.refresh_signed(member.id)
        signed = self.outcomes.signed(member.id)
        proof = await trio.to_thread.run_sync(
            proof_at, self.store, self.packs, self._stored(member), unit, unit in signed.void,
            signed.earlier, bool(job["basis"] and job["basis"]["unaudited"]),
        )  # fmt: skip
        if proof["state"] == "settled" and proof["digest"]:
            digest = Digest(bytes.fromhex(proof["digest"]))
            if reason := dict(await self.outcomes.failures(member.id, unit, digest)).get(number):
                proof["state"], proof["reason"] = "failed", reason
        return {
            "job": job["id"],
            "name": job["name"],
            "unit": item,
            "units": items,
            "batch": len(batching.span(unit)),
            "published_in": member.job,
            **proof,
        }

    async def _ranked(self, group: JobGroup, uses: Uses | None) -> AsyncIterator[tuple[int, int]]:
        """Yield the best (rank, item) of each member, among the items that the job needs of it."""
        for at, member in enumerate(group.members):
            later = group.retries[max(0, at + 1 - len(group.parts)) :]
            replaced = {item for retry in later for item in retry.items}
            batching = self.outcomes.batching(member.id)
            best = await trio.to_thread.run_sync(self._best, member, batching, uses, replaced)
            if best is not None:
                yield best

    def _best(
        self, member: Member, batching: Batching, uses: Uses | None, replaced: set[int]
    ) -> tuple[int, int] | None:
        manifest = stored_manifest(self._stored(member).manifest)
        for rank, unit in sorted(ranked_units(self.store, member.id, manifest)):
            for item in (member.items[number] for number in batching.span(unit)):
                if item not in replaced and (uses is None or uses[item, 0]):
                    return rank, item
        return None

    def _stored(self, member: Member) -> StoredJob:
        stored = self.store.job(member.id)
        assert stored is not None  # its manifest was read for the group
        return stored
