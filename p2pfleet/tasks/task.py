"""Define the task protocol, register tasks by kind, and prepare one."""

import os
import pkgutil
from collections.abc import Callable, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar, Protocol

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.models import ModelSource, resolve_model
from p2pfleet.tables.inputs.row_index import TaskResults
from p2pfleet.tasks.builder import Cuts, FindMark, JobBuilder, PlanReuse, PreparedTask
from p2pfleet.tasks.input_medium import input_medium
from p2pfleet.tasks.input_state import InputState
from p2pfleet.tasks.long_rows import LongRows
from p2pfleet.tasks.medium import PICTURE_ENCODER, PICTURES, TEXT_ENCODER
from p2pfleet.tasks.model_file import LinkStored
from p2pfleet.tasks.task_input import TaskInput


class Task(Protocol):
    """A computation on each row. It inherits its options from a class of ``task_options``.

    Attributes:
        kind: The name of the task and of its module. Row indexes store it.
        packages: The optional packages that ``prepare`` imports, checked before any download.
        models: The kinds of model that are converted for it, such as ``"text classifier"``. Others
            are refused before their weights are downloaded.
    """

    kind: ClassVar[str]
    packages: ClassVar[tuple[str, ...]] = ("onnx", "pyarrow")
    models: ClassVar[tuple[str, ...]] = ()

    def check(self, source: object, sheet: str | None, header: int | str | None) -> int | None:
        """Raise :class:`P2pfleetError` for faults that show before the model is downloaded.

        Returns:
            About how many tokens of a row a language model has to keep, if the task knows.
        """
        return None

    def encoder(
        self, source: object, sheet: str | None, header: int | str | None, output: Path | None
    ) -> tuple[str, object]:
        """Say which encoder the input needs, of a model that takes both pictures and texts.

        Returns:
            One of the encoders in ``medium``, and a source that still has all rows.
        """
        medium, source = input_medium(source, getattr(self, "column", None), sheet, header, output)
        return PICTURE_ENCODER if medium is PICTURES else TEXT_ENCODER, source

    def prepare(self, job: JobBuilder) -> None:
        """Write the model and the units through ``job``, or raise :class:`P2pfleetError`."""

    def conclude(self) -> Any:
        """Make the task's own output from its complete ``results_file``, and describe it."""
        return None

    @staticmethod
    def results(about: Mapping[str, Any]) -> TaskResults:
        """Return how outputs become columns. ``about`` is what ``prepare`` put in ``job.about``."""


_TASKS: dict[str, type[Task]] = {}


def register[T: Task](task: type[T]) -> type[T]:
    """Register a task class under its kind, for its command and for reading its results."""
    _TASKS[task.kind] = task
    return task


def task_class(kind: str) -> type[Task]:
    """Return the task ``kind``, importing its module. Raises :class:`P2pfleetError` if unknown."""
    if kind in (module.name for module in pkgutil.iter_modules([str(Path(__file__).parent)])):
        import_module(f"{__package__}.{kind}")
    if kind not in _TASKS:
        raise P2pfleetError(
            f"the job has the task {kind!r:.80}, which this version of p2pfleet does not know.",
            "Use the version that published it, or save a results folder: --output DIR",
        )
    return _TASKS[kind]


def task_results(about: Mapping[str, Any]) -> TaskResults:
    """Return how to read the results of a row index's task. Raises :class:`P2pfleetError`."""
    return task_class(about["kind"]).results(about)


def prepare_task(
    task: Task,
    model: str | os.PathLike[str] | ModelSource,
    source: object,
    folder: Path,
    progress: Callable[[int], None] = lambda rows: None,
    *,
    sheet: str | None = None,
    header: int | str | None = None,
    cuts: Cuts | None = None,
    sample: bool = False,
    limit: int | None = None,
    state: InputState | None = None,
    plan: PlanReuse | None = None,
    link: LinkStored | None = None,
    marks: FindMark | None = None,
    long_rows: LongRows | None = None,
) -> PreparedTask:
    """Write the model, units and row index of a task. Equal arguments give equal files.

    Args:
        task: What to compute.
        model: What ``find_model`` returned, or the name of a model in ONNX format.
        source: The path of a table, a folder or a file; a DataFrame or Arrow table; or an iterable
            of texts, paths, PIL images or arrays.
        folder: An empty folder to write into.
        progress: Called with the number of rows read so far.
        sheet: The sheet to read, if ``source`` is an Excel workbook.
        header: Where a table's header is, as for ``open_table``.
        cuts: Cut a long input into parts. The last one is then returned.
        sample: Prepare only a sample of a long input, for an estimate.
        limit: Prepare only so many rows, files or recordings from the start.
        state: Keeps the input as it is, and records what was read.
        plan: Without it, every row gets a place in a unit.
        link: Without it, the model is written even if an earlier task has stored it.
        marks: Without it, a chat template gets today's date.
        long_rows: Without it, no row is left to a later pass.

    Returns:
        The files to publish as an ordinary job.

    Raises:
        P2pfleetError: The model does not suit the task, the source cannot be read, or none of its
            rows is usable.
    """
    found = model if isinstance(model, ModelSource) else resolve_model(model)
    rows = TaskInput(source, sheet, header, sample, limit=limit, state=state or InputState())
    builder = JobBuilder(found, rows, folder, progress, cuts, plan, link, marks, long_rows)
    return builder.build(task.kind, task.prepare)
