"""Turn a task into a request to publish, for the command line and the Python API alike."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from p2pfleet.adapters.inputs.tables.header import parse_header
from p2pfleet.core.errors import option, usage_error
from p2pfleet.jobs.convert import Converter, find_model
from p2pfleet.jobs.parts.preparation import Preparation
from p2pfleet.jobs.submit.input_files import check_exists
from p2pfleet.jobs.submit.request import SubmitRequest
from p2pfleet.jobs.task_options import check_count
from p2pfleet.jobs.tasks import PreparedTask, Task, prepare_task
from p2pfleet.jobs.tasks.builder import Cuts
from p2pfleet.jobs.tasks.input_state import InputState, copied


@dataclass(frozen=True, slots=True)
class TaskSource:
    """A task's model and input, as the caller gave them."""

    model: str | os.PathLike[str]
    items: object
    sheet: str | None
    install_converter: bool
    precision: str | None = None
    header: int | str | None = None
    limit: int | None = None
    state: InputState = field(default_factory=InputState)

    def __post_init__(self) -> None:
        if self.limit is not None:
            if remedy := check_count(self.limit):
                raise usage_error(f"{option('limit')} cannot be {self.limit!r:.80}.", remedy)
            object.__setattr__(self, "limit", int(self.limit))  # it may be a numpy integer
        parse_header(self.header)  # before the model is downloaded
        if isinstance(self.items, str | os.PathLike):
            check_exists(self.items)
        object.__setattr__(self, "items", copied(self.items))


def in_parts(request: SubmitRequest, detached: bool = False) -> bool:
    """Whether a long input is cut. It is not if a term concerns all rows or the client leaves."""
    given = request.deadline, request.max_wrong
    return not (detached or request.private or any(given) or _counts_all_rows(request))


def _counts_all_rows(request: SubmitRequest) -> bool:
    """Whether a term can be checked only against all rows, and so not on a sample."""
    given = request.budget, request.shards, request.ringers
    return request.strict or any(term is not None for term in given)


def start_task(
    task: Task,
    source: TaskSource,
    request: SubmitRequest,
    data_dir: Path,
    folder: Path,
    converter: Converter,
    progress: Callable[[int], None],
    detached: bool = False,
    dry_run: bool = False,
) -> Preparation:
    """Find the model, and write the task's files into ``folder`` until a first job is ready.

    That job is the first part of a long input (see :func:`in_parts`), or a sample for a
    ``dry_run``. Blocks. For ``progress`` and the errors, see :func:`prepare_task`.
    """
    # The store needs a POSIX system, and this module must import on any.
    from p2pfleet.jobs.results.unfinished import first_unit_names, has_longer_job, resume_marks

    task.check(source.items, source.sheet, source.header)
    found = find_model(source.model, task, converter, source.precision)
    unfinished = first_unit_names(data_dir) | resume_marks(data_dir)

    def may_cut(name: str, units: int) -> bool:
        """Keep the input whole if it may have been published so, which only that would resume."""
        return not (request.resume and has_longer_job(data_dir, name, units))

    @source.state.copying(folder, large=not (dry_run or source.limit))
    def build(count: Callable[[int], None], ready: Callable[[PreparedTask], None]) -> PreparedTask:
        return prepare_task(
            task, found, source.items, folder, count, unfinished=unfinished, sheet=source.sheet,
            header=source.header, limit=source.limit, state=source.state,
            sample=dry_run and not _counts_all_rows(request),
            cuts=Cuts(may_cut, ready) if in_parts(request, detached) and not dry_run else None,
        )  # fmt: skip

    return Preparation(build, request, source.items, folder, progress)
