"""Write the results folder of an own job, with all its parts and retries."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec
import trio

from p2pfleet.adapters.store import FilePacks, SqliteStore
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import usage_error
from p2pfleet.core.model.ids import JobId, cid_sha256, sha256
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.evidence.reader import signed_retry
from p2pfleet.evidence.writer import (
    PARTS,
    REPORT,
    RETRY,
    ROWS_FORMAT,
    USAGE,
    USAGE_FORMAT,
    Parts,
    PublishedJob,
    RowCounts,
    part_folder,
    write_results,
)
from p2pfleet.ports.bulk import BlobNotFound
from p2pfleet.ports.replies.jobs import JobView, WrittenResults
from p2pfleet.ports.store import StoredJob
from p2pfleet.publishing.node.parts.job_groups import JobGroups
from p2pfleet.publishing.node.results.outcomes import Outcomes
from p2pfleet.publishing.node.submit.submitter import Submitter
from p2pfleet.publishing.records.job_note import SUBMITTED, JobNote
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.runtime.crypto.signing import Signer, stored_manifest
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.executor import Executor
from p2pfleet.runtime.executor.unit_keys import delegate_of, own_lock

SPENT_TIMEOUT_S, SPENT_POLL_S = 1.0, 0.05


@dataclass(kw_only=True)
class ResultsExporter:
    """Screens and writes results. Methods raise :class:`P2pfleetError`."""

    config: NodeConfig
    driver: Driver
    store: SqliteStore
    packs: FilePacks
    executor: Executor
    signer: Signer
    submitter: Submitter
    outcomes: Outcomes
    groups: JobGroups
    stored: Callable[[JobId], StoredJob]

    def __post_init__(self) -> None:
        self._node = self.driver.node
        self._energy_awaited: set[JobId] = set()

    async def write(
        self,
        job: JobId,
        output: str,
        outputs: bool,
        file: dict[str, Any] | None,
        rows: RowCounts | None = None,
        first: JobId | None = None,
    ) -> WrittenResults:
        """Write and sign a results folder with what all parts and retries have decided so far.

        Args:
            outputs: With ``False``, only the evidence is written.
            file: Makes the folder the evidence of a results file with these hashes.
            rows: The counts of the user's rows, which only a reader of the results knows.
            first: The job into whose folder this retry is written.

        Returns:
            The views of the job and its retries.
        """
        folder, view, group = Path(output), await self.scan(job), self.groups.group(job)
        self._check_key(job)
        usage, uses = self.groups.usage(job), self.groups.uses(job)
        written: WrittenResults = {"job": view}
        inner: dict[str, Any] = {} if file is None else {"file": None}
        # The other members come first, because the first part's signature covers their reports.
        first = first or job
        chain = [first, *(retry.id for retry in self.groups.group(first).retries)]
        for retry in chain[chain.index(job) + 1 :][:1] if job in chain else ():
            again = retry, str(folder / RETRY), outputs
            written["retry"] = await self.write(*again, None if file is None else {}, first=first)
        parts = [await self._published(part.id) for part in group.parts]
        if uses is not None:
            used = (uses[part.at, 0].tolist() for part in group.parts)
            parts = [replace(one, used=rows) for one, rows in zip(parts, used, strict=True)]

        def write_all() -> None:
            names, reports = list[str](), list[str]()
            for number, (part, published) in enumerate(zip(group.parts, parts, strict=True)):
                own = list(self.submitter.unit_names(part.id)) if file is None else []
                names += own
                if number:
                    into, to = part_folder(folder, number), (folder, part.items[0])
                    write_results(into, published, to if outputs else None, unit_names=own, **inner)
                    reports.append(sha256((into / REPORT).read_bytes()).hex())
            fields: dict[str, Any] = {
                "job": view,
                "retry_of": JobNote.read(self.config.data_dir / SUBMITTED, job.hex()).retry_of,
                "retry_report": signed_retry(folder, self._node.me, job, first),
                **({"file": file} if file else inner),
                **({"rows": rows} if rows else {}),
            }
            if "parts" in view:
                listed = Parts(len(parts), view["prepared"], tuple(reports))
                fields |= {"format": ROWS_FORMAT, PARTS: listed}
            if usage is not None:
                fields |= {"format": USAGE_FORMAT, USAGE: usage}
            fields = {**msgspec.to_builtins(fields), "unit_names": names}
            write_results(folder, parts[0], (folder, 0) if outputs else None, **fields)

        with os_errors_explained(folder):
            await trio.to_thread.run_sync(write_all)
        return written

    def _check_key(self, job: JobId) -> None:
        """Refuse to sign for another key: that is invalid, and could replace a valid file."""
        group = self.groups.group(job)
        if any(self.stored(one.id).manifest.signer != self._node.me for one in group.members):
            raise usage_error(
                f"The key that published the job {job.hex()[:12]} is missing, and no other key can "
                "sign its results.",
                "Put its identity.key back, or save the results as a single file, such as a table.",
            )

    async def scan(self, job: JobId) -> JobView:
        """Screen an own job's settled outputs; return its view, which counts malformed items."""
        await self.driver.durable_or_raise("Then save the results again.")
        for member in self.groups.group(job).members:
            await self._published(member.id)
        await self.groups.refresh(job, everything=True)
        return self.groups.view(job)

    async def _published(self, job: JobId) -> PublishedJob:
        """Screen the outputs of one part or retry, and gather what its results folder needs."""
        await self._await_energy_reports(job)
        view = await self.outcomes.own_view(job)
        # What follows reads the disk, which lags a moment behind the core.
        await self.driver.durable()
        stored = await trio.to_thread.run_sync(self.stored, job)
        manifest = stored_manifest(stored.manifest)
        lock, delegate = await self._cipher(job, manifest), None
        expected, failures_of = await self.outcomes.scan(job)
        if view["batch"] is None or view["state"] != "active":
            view = self.outcomes.view(job)  # the table may be new, or an item malformed
        if lock is not None:
            delegate = await trio.to_thread.run_sync(delegate_of, self.packs, manifest)
        signed = self.outcomes.signed(job)
        return PublishedJob(
            stored=stored, view=view, batching=self.outcomes.batching(job),
            network=self.config.network.parameters, store=self.store, packs=self.packs, lock=lock,
            delegate=delegate, signer=self.signer, failures_of=failures_of, expected=expected,
            rows=signed.rows, void=signed.void, earlier_votes=signed.earlier.counts(),
        )  # fmt: skip

    async def _await_energy_reports(self, job: JobId) -> None:
        """Wait briefly, once per ended own job, for its volunteers to report their energy use."""
        ended = self._node.ended.get(job)
        if ended is None or not ended.own or job in self._energy_awaited:
            return
        self._energy_awaited = {*self._energy_awaited, job} & self._node.ended.keys()
        with trio.move_on_after(SPENT_TIMEOUT_S):
            while True:
                reports, expected = await trio.to_thread.run_sync(self.store.spent, job)
                if len(reports) >= expected:
                    return
                await trio.sleep(SPENT_POLL_S)

    async def _cipher(self, job: JobId, manifest: Manifest) -> JobCipher | None:
        """Return the cipher of a private own job. Only its table says so: fetch it if lost."""
        ref = BlobRef(manifest.table, 0, manifest.table_bytes, cid_sha256(manifest.table))
        with suppress(BlobNotFound):
            await self.executor.fetch(job, ref, self._node.membership.present())
        return await trio.to_thread.run_sync(own_lock, self.packs, manifest, self.signer.job_secret)
