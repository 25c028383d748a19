"""Apply commands to the workers in a data folder, on whichever machines those run."""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from p2pfleet.cli.output import Output, table
from p2pfleet.config.machine_share import NODE_MB, SMALL_UNIT_MB, allocation
from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.amounts import duration
from p2pfleet.core.model.energy import Order
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.node.data_dir import WORKERS, folder_option
from p2pfleet.node.project.folders import LEAVING, finish_leaving, project_folders
from p2pfleet.node.workers.pool import (
    is_running,
    joined_folders,
    order_file,
    pools_in,
    report_of,
)


def selected_pools(folder: Path) -> list[Path]:
    """Return the pools that a command for ``folder`` means: none if it has a node of its own."""
    return [] if os.path.exists(folder / NETWORK_FILE) else pools_in(folder)


def mention_workers(output: Output, folder: Path, command: str) -> None:
    """Say so if ``folder`` also has workers, for which ``command`` is needed."""
    if pools_in(folder):
        where = folder_option(folder / WORKERS if (folder / WORKERS).is_dir() else folder)
        output.note(f"This leaves out the workers. For them, run: p2pfleet {command}{where}")


def only_pool(folder: Path) -> Path:
    """Return the one pool in ``folder``. Raises :class:`P2pfleetError`."""
    pools = pools_in(folder)
    if not pools:
        raise usage_error(
            f"no worker has joined a project in {folder}.",
            suggest("Run: {}", "join INVITATION --agree --start --profile worker"),
        )
    if len(pools) > 1:
        raise usage_error(
            f"{folder} has workers of {len(pools)} projects.",
            f"Choose one with{' or'.join(map(folder_option, pools))}",
        )
    return pools[0]


def check_can_compute(config: NodeConfig, trusts: bool = False) -> None:
    """Raise :class:`P2pfleetError` if a worker would run no job, even if it ``trusts``."""
    from p2pfleet.node.agreement.sandbox_check import check_sandbox, native_grade
    from p2pfleet.node.project.trust import trust_obstacle, trusted_in

    if (memory_mb := allocation()[1]) < NODE_MB + SMALL_UNIT_MB:
        raise P2pfleetError(
            f"this worker can compute nothing: it has {memory_mb} MiB of memory, and needs at "
            f"least {NODE_MB + SMALL_UNIT_MB}.",
            "Give the job or the container more; with Slurm, for example, --mem=4G.",
        )
    if problem := check_sandbox(config).problem:
        offered = not trust_obstacle(config, native_grade())
        trusts |= bool(config.trusted_publishers or trusted_in(project_folders(config.data_dir)))
        if not (offered and trusts):
            raise P2pfleetError(
                f"this worker can compute nothing, because {problem}",
                "If you trust the project with your files, join with --trust." * offered,
            )


def show_workers(output: Output, pools: list[Path]) -> None:
    """Print the last report of each worker."""
    document, lines = [], []
    for pool in pools:
        rows, competing = [], dict[str, list[str]]()
        for folder in joined_folders(pool):
            report = report_of(folder)
            running = is_running(folder, report)
            ago = duration(max(0, time.time() - report.at_ms / 1000))
            state = f"silent for {ago}" if report.state else f"stopped {ago} ago"
            state = report.state if running else state if report.at_ms else "not started yet"
            if report.at_ms and not running and report.membership != "member":
                state += "; not admitted"
            if report.jobs and not running:
                state += "; may still hold a job's data"
            fields = {"folder": str(folder), "running": running, "state": state}
            document.append(msgspec.structs.asdict(report) | fields)
            rows.append((folder.name, report.machine, report.slots, report.executed, state))
            if running and report.priority:
                competing.setdefault(report.priority, []).append(folder.name)
        headings = ("worker", "machine", "slots", "units", "state")
        lines += [f"workers in {pool}", *table(headings, rows)]
        lines += [f"worker {', '.join(names)}: {text}" for text, names in competing.items()]
    output.result({"workers": document}, lines)


def order_workers(
    output: Output,
    folder: Path,
    command: Literal["pause", "finish", "resume"],
    for_ms: int | None = None,
) -> bool:
    """Pass ``command`` on to the workers if ``folder`` selects them, and return whether it does."""
    if not (pools := selected_pools(folder)):
        mention_workers(output, folder, command)
        return False
    until_ms = None if for_ms is None else time.time_ns() // 10**6 + for_ms
    for pool in pools:
        order_file(pool).save(Order("auto" if command == "resume" else command, until_ms))
    output.result(
        {"order": command, "for_ms": for_ms, "pools": list(map(str, pools))},
        [f"told the workers in {pool} to {command}, also those that start later" for pool in pools],
    )
    return True


def leave_pool(output: Output, pool: Path) -> int:
    """Make all workers of ``pool`` leave. Return how many are running, and do that themselves."""
    from p2pfleet.adapters.store.data_folder import FolderInUse, reserve_data_dir, watch_leases

    def finish(folder: Path, expired: str = "") -> None:
        with suppress(FolderInUse), reserve_data_dir(folder, expired):
            finish_leaving(folder)

    for folder in joined_folders(pool):
        with os_errors_explained(folder):
            replace_file(folder / LEAVING, b"")
        finish(folder)
    for folder, expired in watch_leases(joined_folders(pool), output.note):
        finish(folder, expired)
    order_file(pool).save(Order("auto", None))  # a pause must not hold for workers that join again
    return len(joined_folders(pool))
