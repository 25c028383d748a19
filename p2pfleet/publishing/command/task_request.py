"""Turn a task into a request to publish, for the command line and the Python API alike."""

import dataclasses
import os
from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from p2pfleet.convert import Converter, find_model
from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.record import TASK_PREFIX
from p2pfleet.core.rules.terms import DETACHED_PART_UNITS
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.models import ModelSource
from p2pfleet.publishing.command.preparation import Preparation
from p2pfleet.publishing.command.reuse.earlier_rows import EarlierRows
from p2pfleet.publishing.command.reuse.earlier_tasks import EarlierTasks
from p2pfleet.publishing.command.reuse.history import Run, hashed
from p2pfleet.publishing.records.input_files import check_exists
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.task_record import Origin
from p2pfleet.publishing.records.usage import RowFolder
from p2pfleet.tables.inputs.formats.header import parse_header
from p2pfleet.tables.inputs.row_index import printable
from p2pfleet.tasks.builder import Cuts, PreparedTask
from p2pfleet.tasks.input_state import InputState, copied
from p2pfleet.tasks.options import TaskOptions, check_count
from p2pfleet.tasks.row_keys import ModelKey, Reuse
from p2pfleet.tasks.task import Task, prepare_task
from p2pfleet.tasks.task_input import TaskInput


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

    def encoder(self, task: Task) -> str:
        """Return the kind of encoder that the input needs. Raises :class:`P2pfleetError`."""
        kind, items = task.encoder(self.items, self.sheet, self.header, self.state.output)
        object.__setattr__(self, "items", items)
        return kind


def in_parts(request: SubmitRequest) -> bool:
    """Whether a long input is cut. It is not if a term concerns all rows."""
    given = request.limits.deadline, request.checking.max_wrong
    return not (request.privacy.private or any(given) or _counts_all_rows(request))


def _counts_all_rows(request: SubmitRequest) -> bool:
    """Whether a term can be checked only against all rows, and so not on a sample."""
    given = request.limits.budget, request.schedule.shards, request.checking.ringers
    return request.checking.strict or any(term is not None for term in given)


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
    output: Path | None = None,
    folders: Sequence[RowFolder] = (),
) -> Preparation:
    """Find the model, and write the task's files into ``folder`` until a first job is ready.

    That job is the first part of a long input (see :func:`in_parts`), or a sample for a
    ``dry_run``. If earlier results may exist, the node must be asked first: see ``Preparation``.
    An unfinished task for the same ``output`` is replaced. Rows are also reused from ``folders``.

    Blocks. For ``progress`` and the errors, see :func:`prepare_task`.
    """
    # The store needs a POSIX system, and this module must import on any.
    from p2pfleet.adapters.store.blob_files import link_equal

    source.state.output = output
    request = request.changed(kind=TASK_PREFIX + task.kind)
    model = _find_model(task, source, converter)
    origin = _origin(source, output)
    earlier = EarlierTasks(data_dir, folders)
    if dry_run and request.resume and earlier.has_input(origin.paths):
        converter.note("the estimate counts all rows, although an earlier run may have some")
    run = Run(task.kind, os.fsencode(data_dir), _options_hash(task, source))
    reusable = EarlierRows(run, folders if request.resume else (), output)
    parts = Preparation(request, source.items, folder, progress, source.state, reusable)
    parts.long_rows.postpones = in_parts(request) and not (detached or origin.once)
    parts.long_rows.estimates = dry_run
    plan = None if dry_run else partial(_plan_reuse, parts, earlier, origin, folder)
    marks = partial(earlier.nearest_mark, origin.paths) if request.resume and not dry_run else None
    may_cut = in_parts(request) and not dry_run

    def build(count: Callable[[int], None], ready: Callable[[PreparedTask], None]) -> PreparedTask:
        cuts = Cuts(ready, DETACHED_PART_UNITS if detached else 0, lambda: parts.part_items)
        into = folder if parts.passes == 1 else folder / f"pass-{parts.passes}"
        with os_errors_explained(into):
            into.mkdir(exist_ok=True)
        large = not (dry_run or source.limit)
        with source.state.copying(into, large, lambda: parts.long_rows.waiting):
            return prepare_task(
                task, model, source.items, into, count, sheet=source.sheet,
                header=source.header, limit=source.limit, state=source.state,
                sample=dry_run and not _counts_all_rows(request),
                cuts=cuts if may_cut and not parts.whole else None,
                long_rows=parts.long_rows, plan=plan, marks=marks,
                link=partial(link_equal, data_dir / "packs"),
            )  # fmt: skip

    parts.start(build)
    return parts


def _find_model(task: Task, source: TaskSource, converter: Converter) -> ModelSource:
    """Check the input as far as that needs no model, and then download or convert the model."""
    tokens = task.check(source.items, source.sheet, source.header) or 0
    sized = dataclasses.replace(
        converter, announce=lambda model: converter.announce(model._replace(tokens=tokens))
    )
    encoder = cache(partial(source.encoder, task))
    return find_model(source.model, task, sized, source.precision, encoder)


def _options_hash(task: Task, source: TaskSource) -> dict[str, str]:
    declared = task.declared() if isinstance(task, TaskOptions) else ()
    options = {name: getattr(task, name) for name in declared}
    return hashed(options | {"precision": source.precision})


def _plan_reuse(
    parts: Preparation,
    earlier: EarlierTasks,
    origin: Origin,
    folder: Path,
    name: str,
    model: ModelKey,
    rows: TaskInput,
    mark: str,
) -> Reuse:
    """Decide where a pass looks for results. The last four arguments are ``PlanReuse``'s."""
    request = parts.request
    parts.model = model
    parts.origin = replace(origin, model=model.digest, mark=mark, any_limit=True)
    named = request.changed(name=request.name or name)
    is_elsewhere = parts.earlier.begin(named, model.digest, folder, parts.ask)
    is_here = parts.passes > 1 or (request.resume and earlier.has_model(model.digest))
    once = request.checking.max_wrong is None  # one wrong result could otherwise spoil many rows
    if not (is_here or is_elsewhere):
        return Reuse(once)
    least = parts.table_rows if once or rows.size is None else rows.size.items
    limits = cache(partial(earlier.limits_in_keys, model.digest))
    return Reuse(once, partial(parts.earlier.find, least), limits)


def _origin(source: TaskSource, output: Path | None) -> Origin:
    items, size, paths = source.items, 0, list[str]()
    several = isinstance(items, list) and all(isinstance(one, os.PathLike) for one in items)
    with suppress(OSError, TypeError, ValueError):
        if several or isinstance(items, str | os.PathLike):
            given: Any = items if several else [items]
            paths = [os.path.realpath(os.path.expanduser(one)) for one in given]
            size = sum(os.path.getsize(one) for one in paths if os.path.isfile(one))
        elif isinstance(items, Sized):
            size = len(items)
    named = sha256(os.fsencode("\0".join(paths))).hex() if paths else ""
    to = printable(os.path.realpath(output)) if output else ""
    once = isinstance(items, Iterator) or not isinstance(items, os.PathLike | Sized)
    return Origin(paths=named, size=size, limit=source.limit, output=to, once=once)
