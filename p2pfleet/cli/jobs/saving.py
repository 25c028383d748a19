"""Write a job's results to a folder or to one file, over a client link."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.results.folder import check_results_folder
from p2pfleet.jobs.results.single_file import write_results_file
from p2pfleet.jobs.submit.no_volunteer_timeout import is_over
from p2pfleet.node.scratch import scratch_folder

if TYPE_CHECKING:
    from p2pfleet.api.link import Link


@dataclass(frozen=True)
class Destination:
    """Where results go: a file of format ``form``, or a results folder if that is ``None``."""

    path: Path
    form: str | None = None
    stack: bool = False


@dataclass(frozen=True)
class Saved:
    """What was written: the job's state, its retries in order, and the units in a file."""

    path: Path
    job: dict[str, Any]
    retries: list[dict[str, Any]]
    units: int | None = None


async def save_results(link: Link, data_dir: Path, job: str, to: Destination) -> Saved:
    """Write the results of the job with the full id ``job``, then let the node evict them."""
    import trio

    units = None
    if to.form is None:
        retries = await _write_folder(link, job, check_results_folder(to.path, job))
    else:
        with scratch_folder(data_dir) as folder:
            retries = await _write_folder(link, job, folder)
            write = partial(write_results_file, folder, to.path, to.form, stack=to.stack)
            units = await trio.to_thread.run_sync(write)
    found = await link.call("job", job=job)
    # A file has no certificates, but it is what the user asked for. If this fails, the data stays.
    with suppress(P2pfleetError):
        for one in filter(is_over, (found, *retries)):
            await link.call("fetched", job=one["id"])
    return Saved(to.path, found, retries, units)


async def _write_folder(link: Link, job: str, folder: Path) -> list[dict[str, Any]]:
    """Write a results folder, and return the states of the job's retries."""
    from p2pfleet.jobs.results.writer import RETRY

    report = await link.call("results", job=job, output=str(folder), outputs=True)
    retries = []
    while report := report.get(RETRY):
        retries.append(report["job"])
    return retries
