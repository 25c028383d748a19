"""``job remove``, and marking fetched jobs as evictable. Both also work without a running node."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import click

from p2pfleet.cli.jobs.interrupt_prompt import can_ask
from p2pfleet.cli.node.control import client_of
from p2pfleet.cli.options import common, located, parse_job_text
from p2pfleet.cli.output import CommandFailed, Output, exit_codes
from p2pfleet.cli.stored_job import STORE_FILE, find_stored_job, open_storage
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.jobs.submit.no_volunteer_timeout import is_over
from p2pfleet.node.data_dir import DataDir

if TYPE_CHECKING:
    from p2pfleet.adapters.store import SqliteStore
    from p2pfleet.node.job_cleanup import FinishedJobs

_KNOWN = "See `p2pfleet job list`."


@click.command(epilog=exit_codes(ExitCode.NO_NODE))
@click.argument("job_ids", metavar="ID...", type=parse_job_text, nargs=-1, required=True)
@click.option("--yes", is_flag=True, help="Remove unfetched results without asking.")
@located
@common
@click.pass_obj
def remove(output: Output, place: DataDir, job_ids: tuple[str, ...], yes: bool) -> None:
    """Delete your finished jobs, with their inputs and results, from this disk.

    Data shared with other jobs, exported results and volunteers' credit are kept. Either all of the
    jobs are removed or none.
    """
    done = _remove(place, job_ids, yes)
    if done["unfetched"]:
        names = ", ".join(job[:12] for job in done["unfetched"])
        lost = f"the results of {names} have not been fetched."
        if can_ask(output):
            yes = click.confirm(f"{lost[0].upper()}{lost[1:]} Delete them permanently?", err=True)
        if not yes:
            raise CommandFailed(
                lost,
                f"Fetch them: p2pfleet job results {done['unfetched'][0][:12]} --output DIR   "
                "Or add --yes to delete them.",
                ExitCode.FAILED,
                done,
            )
        done = _remove(place, job_ids, unfetched=True)
    count = len(done["removed"])
    freed = f"{done['freed_bytes'] / 2**20:.1f} MiB freed"
    output.result(done, [f"removed {count} {'job' if count == 1 else 'jobs'}: {freed}"])


def tell_fetched(place: DataDir, *jobs: Mapping[str, Any]) -> None:
    """Mark the finished ones among these jobs as fetched, so they can be evicted for space."""
    client = client_of(place)
    # Without this they just stay; that is no reason to fail now.
    with suppress(P2pfleetError):
        over = [job["id"] for job in jobs if is_over(job)]
        if client.alive():
            for job in over:
                client.call("fetched", job=job)
        elif over:
            with _finished_jobs(place) as (store, finished):
                for job in over:
                    finished.fetched(find_stored_job(store, job, _KNOWN))


def _remove(place: DataDir, job_ids: tuple[str, ...], unfetched: bool) -> dict[str, Any]:
    client = client_of(place)
    if client.alive() or not (place.folder / STORE_FILE).is_file():
        done: dict[str, Any] = client.call("remove", jobs=list(job_ids), unfetched=unfetched)
        return done
    with _finished_jobs(place) as (store, finished):
        jobs = list(dict.fromkeys(find_stored_job(store, text, _KNOWN) for text in job_ids))
        return finished.remove(jobs, unfetched=unfetched)


@contextmanager
def _finished_jobs(place: DataDir) -> Iterator[tuple[SqliteStore, FinishedJobs]]:
    """Open the finished jobs of a data folder in which no node runs."""
    from p2pfleet.config.node_file import load_config
    from p2pfleet.jobs.submit.submitter import SUBMITTED
    from p2pfleet.node.job_cleanup import FinishedJobs

    config = load_config(None, data_dir=place.folder, network=place.network)
    with open_storage(config) as (store, packs):
        yield store, FinishedJobs(store, packs, config.data_dir / SUBMITTED)
