"""Collect before orphaning: fetch and check what other nodes hold, before a command deletes it.

Every command that ends or replaces a job, a key, a host or a publisher calls this module. If
collecting is skipped or impossible, it says how many rows are at stake. A terminal is then asked,
and a script goes on.
"""

import time
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

from p2pfleet.cli.jobs.reattach import connected
from p2pfleet.cli.jobs.session import with_job_node
from p2pfleet.cli.jobs.waiting import POLL_S
from p2pfleet.cli.output import CommandFailed, Output, can_ask
from p2pfleet.cli.progress import LINE_EVERY_S
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.evidence.row_text import ROW, at_stake_text, counted
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import (
    JOB,
    JOBS,
    OTHERS_JOBS,
    JobView,
    fold_retries,
    unsettled_rows,
)

CONNECT_S: Final = 10.0
SETTLE_S: Final = 3.0
"""How long nothing may be outstanding. A host lists its jobs just after it has connected."""
STALLED_S: Final = 60.0
SKIPPED: Final = "--no-collect was given"

no_collect_option = click.option(
    "--no-collect", is_flag=True,
    help="Do not first fetch and check the results that wait at hosts and volunteers.",
)  # fmt: skip


@dataclass(frozen=True)
class Stake:
    """The most finished ``rows`` that a change may lose, and ``why`` they were not collected."""

    rows: int = 0
    why: str = ""
    noun: str = ROW

    @classmethod
    def of(cls, jobs: Sequence[JobView], why: str = "") -> Stake:
        """Return what is unsettled in ``jobs``. By default, their own obstacle is the reason."""
        left = [job["uncollected"] for job in jobs if "uncollected" in job]
        own_reason = max((one["obstacle"] or one["out_of_reach"] for one in left), default="")
        noun = ROW if all(job["rows"] for job in jobs) else "unit"
        return cls(sum(map(unsettled_rows, jobs)), why or own_reason, noun)

    def warn(self, output: Output, then: str) -> None:
        """Say what is at stake, if anything is, and what happens ``then``."""
        if self.rows:
            field = "at_stake" if self.noun == ROW else "units_at_stake"
            output.fields[field] = output.fields.get(field, 0) + self.rows
            rows = at_stake_text(self.rows, self.noun)
            output.note(f"warning: {rows}, because {self.why}. {then}".rstrip())


class CollectionProgress:
    """Says every few seconds how many rows are still to be fetched and checked."""

    def __init__(self, output: Output) -> None:
        self._output, self._line, self._line_at = output, "", time.monotonic() + 2 * POLL_S

    def update(self, jobs: Sequence[JobView]) -> None:
        """Show the state of ``jobs``, which are being collected."""
        left = [job["uncollected"] for job in jobs if "uncollected" in job]
        if not left or (now := time.monotonic()) < self._line_at:
            return
        noun = ROW if all(job["rows"] for job in jobs) else "unit"
        facts = _checked(jobs)
        if rows := sum(one["rows"] for one in left):
            facts += f", about {rows:,} still to fetch"
        if any(one["out_of_reach"] for one in left):
            facts = "connecting to the nodes that hold them"
        if (line := f"collecting the finished {noun}s: {facts}") != self._line:
            self._output.note(line)
            self._line, self._line_at = line, now + LINE_EVERY_S


def _checked(jobs: Sequence[JobView]) -> str:
    if all(job["rows"] for job in jobs):
        rows = sum(job["rows"]["settled"] for job in jobs if job["rows"])
        return f"{counted(rows, ROW)} checked"
    return f"{counted(sum(job['settled'] for job in jobs), 'unit')} checked"


async def collected(link: Link, output: Output, jobs: Sequence[str]) -> list[JobView]:
    """Show progress until the stopped ``jobs`` are collected or cannot be; return their views."""
    import trio

    progress = CollectionProgress(output)
    while True:
        views = [await JOB.call(link, job=job) for job in jobs]
        if not any(view.get("collecting") for view in views):
            return views
        progress.update(fold_retries(views))
        await trio.sleep(POLL_S)


@asynccontextmanager
async def showing_collection(link: Link, output: Output) -> AsyncIterator[None]:
    """Show the progress of whatever the node collects during the block."""
    import trio

    from p2pfleet.system.nurseries import background

    async def show() -> None:
        progress = CollectionProgress(output)
        with suppress(P2pfleetError):  # the block reports it
            while True:
                await trio.sleep(4 * POLL_S)
                progress.update([job for job in await _own_jobs(link) if job.get("collecting")])

    async with background() as nursery:
        nursery.start_soon(show)
        yield


def collect_first(
    output: Output,
    folder: Path,
    no_collect: bool,
    then: str,
    *,
    own: bool = True,
    ends_jobs: bool = False,
    others: Collection[str] = (),
) -> None:
    """Collect the open jobs of a data folder, before a change that orphans their results.

    Args:
        output: Receives progress and warnings.
        folder: The data folder. If no node runs there, one does for as long as this takes.
        no_collect: Only count what is at stake.
        then: What becomes of results that are not collected.
        own: The change concerns the folder's own jobs.
        ends_jobs: Those cannot go on after the change, so they are stopped.
        others: The publishers whose results it orphans too. Only they can collect those.

    Raises:
        P2pfleetError: Rows are at stake, and the user does not want to go on.
    """
    from p2pfleet.adapters.store.sqlite_store import active_own_jobs

    own = own and bool(active_own_jobs(folder / "node.sqlite"))
    if not (own or (others and _may_know_others(folder))):
        return

    async def body(link: Link) -> list[Stake]:
        stakes = [await _of_own(link, output, no_collect, ends_jobs)] if own else []
        return stakes + await _of_others(link, others)

    stakes = with_job_node(output, DataDir(folder, None), body, "Nothing else was changed.")
    _accept_loss(output, [*stakes, *(_without_key(folder) if own else ())], no_collect, then)


def give_up_without_key(output: Output, folder: Path, no_collect: bool, then: str) -> None:
    """Say what is at stake in a folder whose key is lost. No node can collect for that key."""
    _accept_loss(output, _without_key(folder), no_collect, then)


def _without_key(folder: Path) -> list[Stake]:
    from p2pfleet.adapters.store.folder_reader import FolderReader
    from p2pfleet.node.renewal import jobs_without_key
    from p2pfleet.runtime.crypto.signing import stored_manifest

    if not (jobs := jobs_without_key(folder)):
        return []
    with FolderReader(folder) as reader:
        units = sum(
            stored_manifest(sealed).units
            - sum(state == "settled" for _, state, _ in reader.store.units(job))
            for job, sealed in jobs.items()
        )
    why = "only the old key can collect them (if you have a backup of it, restore that first)"
    return [Stake(units, why, "unit")]


def _accept_loss(output: Output, stakes: Sequence[Stake], no_collect: bool, then: str) -> None:
    """Warn of the ``stakes``. On a terminal, fail unless the user wants to go on."""
    for stake in stakes:
        stake.warn(output, then)
    if no_collect or not any(stake.rows for stake in stakes) or not can_ask(output):
        return
    if not click.confirm("Go on without them?", err=True):
        raise CommandFailed(
            "the change was not made.",
            "Run the command again when those results can be collected.",
            ExitCode.FAILED,
            output.fields,
        )


def count_unchecked(output: Output, folder: Path, why: str, then: str) -> None:
    """Say what is at stake in a change that must not wait for any results, such as a ban."""
    from p2pfleet.adapters.store.sqlite_store import active_own_jobs

    if active_own_jobs(folder / "node.sqlite"):
        Stake.of(with_job_node(output, DataDir(folder, None), _own_jobs), why).warn(output, then)


def _may_know_others(folder: Path) -> bool:
    """Whether a node has ever run in ``folder``, or a host can tell it of others' jobs."""
    from p2pfleet.node.project.description import read_project

    project = read_project(folder)
    return (folder / "node.sqlite").exists() or bool(project and project.hosts)


async def _of_own(link: Link, output: Output, skip: bool, ends_jobs: bool) -> Stake:
    """Collect the open own jobs, and return what is left."""
    if skip:
        return Stake.of(await _own_jobs(link), SKIPPED)
    jobs = await _connected(link, output)
    unreached = _out_of_reach(jobs)  # these are not stopped, since the user may yet decide against
    reached = [job["id"] for job in jobs if job not in unreached]
    if not ends_jobs:
        left = [*await _fetched(link, output, reached), *unreached]
        return Stake.of(left, "" if _out_of_reach(left) else "no connected peer delivers them")
    for job in reached:
        output.note(f"stopping the unfinished job {job[:12]}")
        await link.call("cancel", job=job, wait=False)
    stopped = await collected(link, output, reached)
    for one in stopped:
        output.note(f"the job {one['id'][:12]} has {_checked([one])}")
    return Stake.of([*stopped, *unreached])


async def _own_jobs(link: Link) -> list[JobView]:
    """Return the own jobs that are open, or have an open part or retry."""
    return [job for job in fold_retries(await JOBS.call(link)) if "uncollected" in job]


def _out_of_reach(jobs: Sequence[JobView]) -> list[JobView]:
    return [job for job in jobs if job["uncollected"]["out_of_reach"]]


async def _connected(link: Link, output: Output) -> list[JobView]:
    """Wait a while for the nodes that hold results, and return the open own jobs."""
    import trio

    progress, until = CollectionProgress(output), time.monotonic() + CONNECT_S
    while _out_of_reach(jobs := await _own_jobs(link)) and time.monotonic() < until:
        progress.update(jobs)
        await trio.sleep(POLL_S)
    return jobs


async def _fetched(link: Link, output: Output, wanted: Collection[str]) -> list[JobView]:
    """Wait until this node has all finished rows of running jobs; return the jobs that stall."""
    import trio

    progress, last = CollectionProgress(output), None
    moved_at = busy_at = time.monotonic()
    while jobs := [job for job in await _own_jobs(link) if job["id"] in wanted]:
        progress.update(jobs)
        rows, now = sum(job["uncollected"]["rows"] for job in jobs), time.monotonic()
        seen = rows, sum(job["settled"] + job["certified"] for job in jobs)
        is_checking = any(job["auditing"] for job in jobs)
        if seen != last or is_checking:
            last, moved_at = seen, now
        if rows or _out_of_reach(jobs) or any(map(_awaits_last_checks, jobs)):
            busy_at = now
        elif now - busy_at >= SETTLE_S:
            break
        if now - moved_at >= STALLED_S:
            left = ((job, job["uncollected"]) for job in jobs)
            return [job for job, one in left if one["rows"] or one["out_of_reach"]]
        await trio.sleep(POLL_S)
    return []


def _awaits_last_checks(job: JobView) -> bool:
    return job["auditing"] and not job["open"]


async def _of_others(link: Link, publishers: Collection[str]) -> list[Stake]:
    """Count what ``publishers`` may have waiting, as far as the connected peers know."""
    import trio

    if not publishers:
        return []
    if await connected(link, CONNECT_S):
        await trio.sleep(SETTLE_S)
    return [
        Stake(one["amount"], f"only {one['publisher']} can collect them", one["noun"])
        for one in await OTHERS_JOBS.call(link)
        if one["publisher"] in publishers
    ]
