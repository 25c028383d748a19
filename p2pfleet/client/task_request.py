"""Turn a task into a request to publish, for the command line and the Python API alike."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from p2pfleet.client.preparation import Preparation
from p2pfleet.client.reuse.earlier_rows import EarlierRows
from p2pfleet.client.reuse.history import Run, hashed
from p2pfleet.convert import Converter, find_model
from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.record import TASK_PREFIX
from p2pfleet.core.rules.terms import DETACHED_PART_UNITS
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.jobs.input_files import check_exists
from p2pfleet.jobs.request import SubmitRequest
from p2pfleet.jobs.task_record import Origin
from p2pfleet.jobs.usage import RowFolder
from p2pfleet.tables.inputs.formats.header import parse_header
from p2pfleet.tables.inputs.row_index import printable
from p2pfleet.tasks.builder import Cuts, PreparedTask, job_title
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
    given = request.deadline, request.max_wrong
    return not (request.private or any(given) or _counts_all_rows(request))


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
    from p2pfleet.client.unfinished import EarlierTasks, keyed_limits, nearest_mark

    source.state.output, request = output, replace(request, kind=TASK_PREFIX + task.kind)
    tokens, announce = (
        task.check(source.items, source.sheet, source.header) or 0,
        converter.announce,
    )
    converter = dataclasses.replace(
        converter, announce=lambda model: announce(model._replace(tokens=tokens))
    )
    tower = cache(partial(source.encoder, task))
    found = find_model(source.model, task, converter, source.precision, tower)
    earlier, origin = EarlierTasks(data_dir), _origin(source, output)
    title = request.name or job_title(task.kind, found)
    if found.earlier and request.resume and earlier.has_longer_job(title, 0):
        found = found.earlier
    marks = earlier.resume_marks(origin.paths) if request.resume else set()
    unfinished = earlier.first_unit_names() | marks
    if dry_run and request.resume and earlier.has_input(origin.paths):
        converter.note("the estimate counts all rows, although an earlier run may have some")
    declared = task.declared() if isinstance(task, TaskOptions) else ()
    options = {name: getattr(task, name) for name in declared} | {"precision": source.precision}
    run = Run(task.kind, os.fsencode(data_dir), hashed(options))
    reusable = EarlierRows(run, folders if request.resume else (), output)
    parts = Preparation(request, source.items, folder, progress, source.state, reusable)
    parts.long_rows.postpones = in_parts(request) and not (detached or origin.once)
    parts.long_rows.estimates = dry_run
    searched = [data_dir, *(one.path for one in folders)]
    dates, keyless = partial(nearest_mark, searched, origin.paths), False

    def plan(name: str, model: ModelKey, rows: TaskInput, mark: str) -> Reuse:
        nonlocal keyless
        name, parts.model = request.name or name, model
        parts.origin = replace(origin, model=parts.model.digest, mark=mark, any_limit=True)
        again, asked = parts.passes > 1, replace(parts.request, name=name)
        elsewhere = reusable.begin(asked, model.digest, folder, parts.ask)
        if (
            not again
            and request.resume
            and earlier.may_resume_keyless(name, parts.source, parts.origin)
        ):
            keyless = True  # only parts of the same sizes resume it
            parts.long_rows.postpones = False
            return Reuse()
        once = request.max_wrong is None  # one wrong result could otherwise spoil many rows
        if not (again or elsewhere or (request.resume and earlier.has_model(model.digest))):
            return Reuse(once)
        least = parts.table_rows if once or rows.size is None else rows.size.items
        return Reuse(
            once,
            partial(reusable.find, least),
            cache(partial(keyed_limits, searched, model.digest)),
        )

    def may_cut(name: str, units: int) -> bool:
        """Keep the input whole if it may have been published so, which only that would resume."""
        return not (request.resume and earlier.has_longer_job(name, units))

    def build(count: Callable[[int], None], ready: Callable[[PreparedTask], None]) -> PreparedTask:
        units = DETACHED_PART_UNITS if detached else 0
        cuts = Cuts(
            may_cut, ready, units, lambda: 0 if keyless else parts.part_items, lambda: not keyless
        )
        into = folder if parts.passes == 1 else folder / f"pass-{parts.passes}"
        with os_errors_explained(into):
            into.mkdir(exist_ok=True)
        large = not (dry_run or source.limit)
        with source.state.copying(into, large, lambda: parts.long_rows.waiting):
            return prepare_task(
                task, found, source.items, into, count, unfinished=unfinished, sheet=source.sheet,
                header=source.header, limit=source.limit, state=source.state,
                sample=dry_run and not _counts_all_rows(request),
                cuts=cuts if in_parts(request) and not (dry_run or parts.whole) else None,
                long_rows=parts.long_rows,
                plan=None if dry_run else plan, link=partial(link_equal, data_dir / "packs"),
                marks=dates if request.resume and not dry_run else None,
            )  # fmt: skip

    parts.start(build)
    return parts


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
