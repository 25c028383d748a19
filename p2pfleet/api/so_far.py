"""Name the command that writes the rows of a running task so far."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.data_dir import folder_option
from p2pfleet.ports.control import Link
from p2pfleet.publishing.command.single_file import JobResults, ThreadLink
from p2pfleet.publishing.records.output_names import ARRAY_FORMATS, FORMATS, evidence_path
from p2pfleet.system.console import quote
from p2pfleet.tasks.task import task_results

QUIET_S = 5.0
"""A task that ends sooner does not mention the command."""


async def tell_so_far(
    link: Link, data_dir: Path, job: str, output: Path | None, note: Callable[[str], None]
) -> None:
    """Wait, then give ``note`` the command for the task ``job``, which will write ``output``."""

    def command() -> str:
        form = output.suffix[1:].lower() if output else ""
        if form not in FORMATS or form in ARRAY_FORMATS:
            about = JobResults(ThreadLink(link), data_dir, job).about()
            task = task_results(about) if about else None
            form = "jsonl" if task is None or task.json_lines else task.table_format
        file = quote(_unclaimed((output or Path("rows")).absolute(), form))
        return f"p2pfleet job results {job[:12]} --so-far --output {file}{folder_option(data_dir)}"

    await trio.sleep(QUIET_S)
    with suppress(P2pfleetError, OSError):  # a hint must not end the task
        text = await trio.to_thread.run_sync(command)
        await trio.lowlevel.checkpoint_if_cancelled()
        note(f"the rows so far: {text}")


def _unclaimed(output: Path, form: str) -> Path:
    """Return a name beside ``output`` that is free, or has earlier results."""
    numbers = itertools.chain([""], (f"-{number}" for number in itertools.count(2)))
    paths = (output.parent / f"{output.stem}-so-far{number}.{form}" for number in numbers)
    return next(one for one in paths if not os.path.lexists(one) or evidence_path(one).exists())
