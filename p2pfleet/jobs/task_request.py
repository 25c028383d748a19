"""Turn a task into a request to publish, for the command line and the Python API alike."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from p2pfleet.jobs.convert import Converter, find_model
from p2pfleet.jobs.submit.keywords import with_files
from p2pfleet.jobs.submit.request import SubmitRequest
from p2pfleet.jobs.tasks import PreparedTask, Task, prepare_task


@dataclass(frozen=True, slots=True)
class TaskSource:
    """A task's model and input, as the caller gave them."""

    model: str | os.PathLike[str]
    items: object
    sheet: str | None
    install_converter: bool


def task_request(
    task: Task,
    source: TaskSource,
    request: SubmitRequest,
    data_dir: Path,
    folder: Path,
    converter: Converter,
    progress: Callable[[int], None],
) -> tuple[PreparedTask, SubmitRequest]:
    """Find the model, write the task's files into ``folder``, and add them to ``request``.

    Blocks. For ``progress`` and the errors, see :func:`prepare_task`.
    """
    # The store needs a POSIX system, and this module must import on any.
    from p2pfleet.jobs.results.unfinished import first_unit_names

    found, unfinished = find_model(source.model, task, converter), first_unit_names(data_dir)
    files = prepare_task(
        task, found, source.items, folder, progress, unfinished=unfinished, sheet=source.sheet
    )
    fields = {"rows": str(files.rows.absolute()), "decoding": files.decoding}
    return files, with_files(request, files.model, [files.inputs], files.name, **fields)
