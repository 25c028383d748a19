"""``job remove``, and what lets a finished job make room by itself; with or without a node."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import click

from p2pfleet.cli.jobs.interrupt_prompt import can_ask
from p2pfleet.cli.jobs.stored_job import find_stored_job
from p2pfleet.cli.node.control import client_of
from p2pfleet.cli.options import common, located, parse_job_text
from p2pfleet.cli.output import CommandFailed, Output, exit_codes
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.jobs.submit.no_volunteer_timeout import is_over
from p2pfleet.node.data_dir import DataDir

if TYPE_CHECKING:
    from p2pfleet.adapters.store import SqliteStore
    from p2pfleet.node.job_cleanup import FinishedJobs

_KNOWN = "See `p2pfleet job list`."


@click.command(epilog=exit_codes(ExitCode.NO_NODE))
@click.argument("job_ids", metavar="ID...", type=parse_job_text, nargs=-1, required=True)
@click.option("--yes", is_flag=True, help="Remove results that nobody has fetched without asking.")
@located
@common
@click.pass_obj
def remove(output: Output, place: DataDir, job_ids: tuple[str, ...], yes: bool) -> None:
    """Delete own jobs that are over, with their inputs and results, from this disk.

    What other jobs use as well stays. Results that were written elsewhere are not touched, nor is
    what volunteers earned. All of the jobs are removed, or none.
    """
    done = _remove(place, job_ids, yes)
    if done["unfetched"]:
        names = ", ".join(job[:12] for job in done["unfetched"])
        lost = f"nobody has fetched the results of {names}."
        if can_ask(output):
            yes = click.confirm(f"{lost[0].upper()}{lost[1:]} Remove them for good?", err=True)
        if not yes:
            raise CommandFailed(
                lost,
                f"Fetch them: p2pfleet job results {done['unfetched'][0][:12]} --output DIR   "
                "Or add --yes, and they are gone.",
                ExitCode.FAILED,
                done,
            )
        done = _remove(place, job_ids, unfetched=True)
    count = len(done["removed"])
    freed = f"{done['freed_bytes'] / 2**20:.1f} MiB are free again"
    output.result(done, [f"removed {count} {'job' if count == 1 else 'jobs'}: {freed}"])


def tell_fetched(place: DataDir, *jobs: Mapping[str, Any]) -> None:
    """The results of these jobs are written: those that are over may make room for others."""
    client = client_of(place)
    # Without this they just stay; that is no reason to fail now.
    with suppress(P2pfleetError):
        over = [job["id"] for job in jobs if is_over(job)]
        if client.alive():
            for job in over:
                client.call("fetched", job=job)
        elif over:
            with _shelf(place) as (store, shelf):
                for job in over:
                    shelf.fetched(find_stored_job(store, job, _KNOWN))


def _remove(place: DataDir, job_ids: tuple[str, ...], unfetched: bool) -> dict[str, Any]:
    client = client_of(place)
    if client.alive() or not (place.folder / "node.sqlite").is_file():
        done: dict[str, Any] = client.call("remove", jobs=list(job_ids), unfetched=unfetched)
        return done
    with _shelf(place) as (store, shelf):
        jobs = list(dict.fromkeys(find_stored_job(store, text, _KNOWN) for text in job_ids))
        return shelf.remove(jobs, unfetched=unfetched)


@contextmanager
def _shelf(place: DataDir) -> Iterator[tuple[SqliteStore, FinishedJobs]]:
    """The jobs of a folder in which no node runs, and none can start while the block lasts."""
    from p2pfleet.adapters.store import FilePacks, SqliteStore, lock_data_dir
    from p2pfleet.config.node_file import load_config
    from p2pfleet.jobs.submit.submitter import SUBMITTED
    from p2pfleet.node.job_cleanup import FinishedJobs

    config = load_config(None, data_dir=place.folder, network=place.network)
    with lock_data_dir(config.data_dir) as folder:
        store = SqliteStore.open(folder / "node.sqlite")
        try:
            packs = FilePacks(folder / "packs", config.disk_mb * 2**20)
            try:
                yield store, FinishedJobs(store, packs, folder / SUBMITTED)
            finally:
                packs.close()
        finally:
            store.close()
