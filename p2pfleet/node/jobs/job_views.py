"""The methods that describe jobs. They need only a core and a store, and change neither."""

from collections import Counter
from contextlib import suppress
from functools import lru_cache
from itertools import compress
from pathlib import Path
from typing import Annotated, cast

import msgspec
import trio

from p2pfleet.adapters.store import SqliteStore
from p2pfleet.core.errors import Malformed, P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import JobId, Millis
from p2pfleet.core.state.job.job import FAILURES_KEPT, REMOVED, Ended, Job
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import decode_table
from p2pfleet.evidence.joint_summary import joint_account
from p2pfleet.evidence.readers import JobRows
from p2pfleet.evidence.summary import Account, account_at
from p2pfleet.evidence.task_summary import summary_of
from p2pfleet.node.restore import state_for
from p2pfleet.node.rpc import rpc
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.replies.certificates import CertificateView
from p2pfleet.ports.replies.jobs import (
    NO_NODE,
    JobView,
    stopped,
    with_retries,
)
from p2pfleet.ports.store import StoredJob
from p2pfleet.publishing.node.parts.job_groups import JobGroups
from p2pfleet.publishing.node.results.certificates import Certificates
from p2pfleet.publishing.node.results.items import JobItems
from p2pfleet.publishing.node.results.outcomes import (
    Followed,
    Outcomes,
)
from p2pfleet.publishing.node.results.signatures import Signatures
from p2pfleet.publishing.node.results.throughput import Pace
from p2pfleet.publishing.node.submit.submitter import Submitter
from p2pfleet.publishing.records.earlier_keys import archived_job
from p2pfleet.publishing.records.group import unit_names
from p2pfleet.publishing.records.job_note import SUBMITTED, JobNote
from p2pfleet.publishing.records.task_record import Record
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.crypto.signing import stored_manifest
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.unit_keys import SecretOf
from p2pfleet.runtime.views.jobs import ended_view, job_view, spent_view

LISTED_MAX = 64

Index = Annotated[int, msgspec.Meta(ge=0, lt=2**32)]


class JobViews:
    """Describes the jobs of the data ``folder``. Methods raise :class:`P2pfleetError`."""

    def __init__(
        self, folder: Path, driver: Driver, store: SqliteStore, packs: Packs, clock: SystemClock,
        secret_of: SecretOf, submitter: Submitter | None = None,
    ) -> None:  # fmt: skip
        self._folder, notes = folder, folder / SUBMITTED
        self.driver, self.store, self._packs, self.clock = driver, store, packs, clock
        self._node = driver.node
        self.outcomes = Outcomes(
            driver, store, packs, JobItems(store, packs, secret_of, notes), self._core_view,
            self._manifest, secret_of, Signatures(driver, store, notes),
            lambda job: unit_names(folder, job.hex()),
        )  # fmt: skip
        self._groups = JobGroups(notes, submitter, self.outcomes, self._is_stored, self._manifest)
        self._records = self._groups.records
        self._pace, self._work_done = Pace(), lru_cache(maxsize=4096)(store.work_done)

    def find_job(self, prefix: str) -> JobId:
        """Return the job whose id begins with ``prefix``, which needs at least 8 digits."""
        found = [job for job in self._known() if job.hex().startswith(prefix.lower())]
        if not found:  # the core remembers only the jobs that ended last
            found = [task for task in self._records if task.hex().startswith(prefix.lower())]
            found = found or self.store.find_jobs(prefix.lower())
        if len(prefix) >= 8 and not found and (error := archived_job(self._folder, prefix)):
            raise error
        if len(prefix) < 8 or len(found) != 1:
            raise _unknown_job(prefix, ambiguous=len(found) > 1)
        return found[0]

    def views(self) -> list[JobView]:
        """Describe the jobs that the core knows: ended ones, then open ones, each oldest first."""
        return [self._groups.view(job) for job in self._listed()]

    @rpc
    async def jobs(self) -> list[JobView]:
        """Return :meth:`views`, once the state that they show is durable."""
        for job in self._listed():
            await self._groups.refresh(job)
        views = self.views()
        await self.driver.durable_unless_stalled()
        return list(map(self._summarised, views))

    @rpc
    async def job(self, job: JobId) -> JobView:
        """Describe a job."""
        await self._groups.refresh(job)
        return self._summarised(self._groups.view(job))

    @rpc
    async def account(self, job: JobId) -> Account | None:
        """Report who computed a job, where answers differed and how it progressed."""
        group, accounts = self._groups.group(job), []
        await self.driver.durable_unless_stalled()
        for member in group.members:
            batching = self.outcomes.batching(member.id)
            job_of = member.id, batching, self.outcomes.signed(member.id).earlier.counts()
            rows = await trio.to_thread.run_sync(self._own_rows, member.id)
            found = await trio.to_thread.run_sync(account_at, self.store, *job_of, rows)
            if found is None:
                return None
            accounts.append(found)
        return joint_account(group, accounts, (await self.job(job)).get("prepared", True))

    def _own_rows(self, job: JobId) -> JobRows | None:
        """Return what it takes to count the readers of an own job. Blocks."""
        stored = self.store.job(job)
        if stored is not None and stored.own:
            with suppress(KeyError, Malformed, P2pfleetError):
                table = decode_table(self._packs.read(self._manifest(job).table))
                layout = JobNote.read(self._folder / SUBMITTED, job.hex()).layout
                return JobRows(
                    table, layout.layout().counts if layout else (), self._node.consent.hosts
                )
        return None

    @rpc
    async def follow(self, job: JobId, retries: bool = False) -> Followed:
        """Like :meth:`Outcomes.follow`, for all parts. With ``retries``, their items count too."""
        group, uses = self._groups.group(job), self._groups.uses(job)
        followed = await self.outcomes.follow(group.parts[0].id)
        letters = bytearray(followed["letters"], "ascii")
        for part in group.parts[1:]:  # ``batching`` stays that of the first
            letters += (await self.outcomes.letters(part.id)).encode()
        for retry in group.retries if retries else ():
            for item, letter in zip(
                retry.items, await self.outcomes.letters(retry.id), strict=True
            ):
                letters[item] = ord(letter)
        if uses is not None:
            letters = bytearray(compress(letters, uses[:, 0].tolist()))
        return {**followed, "letters": letters.decode(), "job": self._groups.view(job)}

    @rpc
    async def certificate(
        self, job: JobId, unit: Index | None = None, followed: bool = False
    ) -> CertificateView:
        """See :meth:`Certificates.of`. A ``followed`` unit is counted as in :meth:`follow`."""
        await self.driver.durable_unless_stalled()
        groups, certificates = self._groups, Certificates(self.store, self._packs, self.outcomes)
        uses = groups.uses(job)
        if followed and unit is not None and uses is not None:
            used = uses[:, 0].nonzero()[0]
            unit = int(used[unit]) if unit < len(used) else len(uses)
        return await certificates.of(groups.view(job), groups.group(job), uses, unit)

    def _known(self) -> list[JobId]:
        ended = (job for job, known in self._node.ended.items() if known.state != REMOVED)
        return [*ended, *self._node.jobs]

    def _listed(self) -> list[JobId]:
        """Return the known jobs and tasks, and the tasks that have no job among them."""
        known, records = self._known(), self._records
        ended = len(known) - len(self._node.jobs)
        known[ended:ended] = [task for task in records if not records[task].own_jobs][-LISTED_MAX:]
        known += (task for task in records if records[task].is_meant_to_go_on)
        return records.folded(known)

    def _summarised(self, view: JobView) -> JobView:
        """Add the ``summary``. Call it once what the ``view`` shows is durable."""
        job, view = JobId(bytes.fromhex(view["id"])), view.copy()
        lacks_input = view["own"] and "input" not in view
        if lacks_input and (name := _indexed_input(self._folder, view["id"])):
            view["input"] = name
        if with_retries(view)["state"] == "active" and not view.get("paused"):
            self._pace.add_to(view)
        else:
            self._pace.forget(view["id"])
            if view["own"] and (jobs := tuple(self._groups.own_members(job))):
                is_open = any(one in self._node.jobs for one in jobs)
                helpers, last_ms = (self.store.work_done if is_open else self._work_done)(jobs)
                view["helpers"] = helpers
                view["lasted_s"] = max(0, last_ms - self._groups.started_ms(jobs)) / 1000
        return {**view, "summary": summary_of(view)}

    def _core_view(self, job: JobId) -> JobView:
        if job in self._node.jobs:
            return self._open_view(self._node.jobs[job])
        ended = self._ended(job)
        view = cast("JobView", ended_view(ended))
        view["energy"] = spent_view(*self.store.spent(job)) if ended.own else None
        return view

    def _open_view(self, job: Job) -> JobView:
        """Describe an open job on which nobody works here."""
        view = stopped(job_view(self._node, job, self._now(), None), NO_NODE)
        view["silent"] = []
        if left := view.get("uncollected"):
            expired = job.manifest.expires_ms < self.clock.wall_ms()
            task = self._records.get(self._records.owner(job.id))
            halted = left["halted"] or expired or bool(task and task.cancelled)
            left |= {"out_of_reach": NO_NODE, "halted": halted, "expired": expired}
            left["obstacle"] = NO_NODE if halted else ""
        return view

    def _ended(self, job: JobId) -> Ended:
        """Return an ended job's summary, rebuilt from the store if the core has forgotten it."""
        if job in self._node.ended:
            return self._node.ended[job]
        stored, units = self._stored(job), self.store.units(job)
        failed = [
            (unit, detail.decode(errors="replace"))
            for unit, state, detail in units
            if state == "failed"
        ]
        return Ended(
            id=job,
            manifest=stored_manifest(stored.manifest),
            own=stored.own,
            state=state_for(self._node.me, stored),
            reason="",
            closure=stored.closure,
            counts=dict(Counter(state for _, state, _ in units if state != "open")),
            votes=0,
            volunteers=0,
            lasted_ms=0,
            failures=tuple(failed[:FAILURES_KEPT]),
            audits=stored.audits,
        )

    def _manifest(self, job: JobId) -> Manifest:
        found = self._node.jobs.get(job) or self._node.ended.get(job)
        return stored_manifest(self._stored(job).manifest) if found is None else found.manifest

    def _stored(self, job: JobId) -> StoredJob:
        stored = self.store.job(job)
        if stored is None:
            raise _unknown_job(job.hex())
        return stored

    def _is_stored(self, job: JobId) -> bool:
        stored = self.store.job(job)
        return job in self._node.jobs or (stored is not None and stored.state != REMOVED)

    def _now(self) -> Millis:
        return Millis(self.clock.monotonic_ms())


@lru_cache(maxsize=1024)
def _indexed_input(folder: Path, task: str) -> str:
    record = Record.read(folder / SUBMITTED, task)
    return record.indexed_input(folder) if record else ""


def _unknown_job(prefix: str, ambiguous: bool = False) -> P2pfleetError:
    problem = "is ambiguous" if ambiguous else "is not known to this node"
    return usage_error(
        f"The job {prefix[:80]!r} {problem}.",
        suggest("See '{}'; give at least 8 digits of the id.", "job list"),
    )
