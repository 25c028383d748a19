"""Build the command of a task: prepare the job here, then publish it like ``submit``.

Tasks import numpy, so they are imported only when a command runs.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import Field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

import click

from p2pfleet import system
from p2pfleet.cli.convert import yes_option
from p2pfleet.cli.jobs.submit import JobSource, launch
from p2pfleet.cli.jobs.term_options import EXIT_CODES, PublishingCommand, job_options, table_options
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output
from p2pfleet.core.model.job import WINDOW_MAX_MS, WINDOW_MIN_MS
from p2pfleet.evidence.row_text import counted
from p2pfleet.local.cache import row_folders
from p2pfleet.node.data_dir import DataDir, make_folder
from p2pfleet.node.scratch import scratch_folder
from p2pfleet.publishing.command.destination import Destination, task_destination, unused_path
from p2pfleet.publishing.records.input_files import check_exists
from p2pfleet.publishing.records.output_names import FORMAT_NAMES
from p2pfleet.publishing.records.request import SubmitRequest, refused_by_strict
from p2pfleet.tasks.options import TaskOptions, check_count

if TYPE_CHECKING:
    from p2pfleet.convert import Converter
    from p2pfleet.publishing.command.preparation import Preparation
    from p2pfleet.tasks.builder import PreparedTask
    from p2pfleet.tasks.input_state import InputState
    from p2pfleet.tasks.task import Task

Show = Callable[[Output, Any], list[str]]
_EPILOG = (
    "Rows that cannot be read are counted in a warning and marked in the column 'error'; the exit "
    f"code stays 0 unless --strict is given.\n\n{EXIT_CODES}"
)


def _option(field: Field[Any]) -> click.Option:
    """Derive an option from a field of a task's options."""
    types, declared = get_args(field.type)
    kind, word = (*get_args(types), types)[0], field.name.replace("_", "-")
    flag = f"--{word}"
    settings = {"default": field.default, "help": declared.help, "metavar": declared.metavar}
    if kind is bool:
        settings["is_flag"] = True
        if declared.flag:
            settings["flag_value"] = not field.default
        elif field.default is not False:
            flag += f"/--no-{word}"
    elif declared.choices:
        settings["type"] = click.Choice(declared.choices)
    elif declared.check is check_count:
        settings["type"] = click.IntRange(1)
    elif field.name == "window":  # a term of the job, unless the model takes sound
        settings["type"] = click.FloatRange(WINDOW_MIN_MS / 1000, WINDOW_MAX_MS // 1000)
    else:
        settings.update(type=kind, multiple=field.default == ())
    return click.Option([declared.flag or flag, field.name], **settings)


def task_command(
    kind: str, default: str, text: str, options: type[TaskOptions], show: Show | None = None
) -> click.Command:
    """Build the command of a task, with the arguments and job options that all tasks have.

    Args:
        kind: The task's kind, which is the command's name.
        default: The end of the default output's name, such as ``"labels.csv"``.
        text: The command's help.
        options: The class that declares the task's own options.
        show: For a task that makes its own ``--output``, describes what ``conclude`` returns.
    """
    groups = {name: one.group for name, one in options.declared().items()}

    def output_option[Command: Callable[..., Any]](command: Command) -> Command:
        return command if "output" in groups else click.option(
            "--output", "to", metavar="FILE|DIR", type=click.Path(path_type=Path),
            help=f"A {FORMAT_NAMES} file, or a results folder with certificates (default: "
            f"INPUT-{default}, with a number if that is taken).",
        )(command)  # fmt: skip

    @click.command(
        kind, PublishingCommand, help=text, epilog=_EPILOG,
        params=list(map(_option, fields(options))),
    )  # fmt: skip
    @click.argument("model", metavar="MODEL")
    @click.argument("inputs", type=click.Path(path_type=Path), nargs=-1, required=True)
    @output_option
    @click.option(
        "--verbose", is_flag=True,
        help="Also print the job's id and technical notes, and count work units instead of rows.",
    )  # fmt: skip
    @click.option(
        "--limit", metavar="N", type=click.IntRange(1),
        help="Compute only the first N rows or files, to try the command.",
    )  # fmt: skip
    @click.option(
        "--no-collect", is_flag=True, hidden=True,
        help="If this replaces an unfinished task for the same output, do not collect its results.",
    )  # fmt: skip
    @yes_option
    @table_options
    @job_options(brief=True, has_window="window" in groups)
    @located
    def run(
        output: Output, /, place: DataDir, model: str, inputs: tuple[Path, ...], **given: Any
    ) -> int:
        own = {name: given.pop(name) for name in groups}
        if results := options(**own).results_file():
            given["to"] = None if given["detach"] else results
            if given["detach"]:
                output.note("note: for the output, repeat the command later without --detach")
        return _run(output, place, kind, model, inputs, Path(default), own, given, show)

    run.groups = groups
    return run


class _WithoutPandas:
    """An import hook. pyarrow imports pandas wherever that is installed, which takes 0.3 s."""

    def find_spec(self, name: str, *_: object, **__: object) -> None:
        if name == "pandas":
            raise ModuleNotFoundError("a task's command needs no pandas", name=name)


def _run(
    output: Output,
    place: DataDir,
    kind: str,
    model: str,
    inputs: tuple[Path, ...],
    default: Path,
    own: dict[str, Any],
    options: dict[str, Any],
    show: Show | None,
) -> int:
    """Publish a task with its ``own`` options and the ``options`` of the job."""
    if system.owns_process:
        sys.meta_path.insert(0, _WithoutPandas())
        gc.disable()  # until most imports are done; they leave little garbage
    sheet, header, precision = (options.pop(one, None) for one in ("sheet", "header", "precision"))
    limit, no_collect = options.pop("limit"), options.pop("no_collect")
    inputs = tuple(path.expanduser() for path in inputs)
    items = inputs[0] if len(inputs) == 1 else list(inputs)
    for path in inputs:
        check_exists(path)

    states: list[InputState] = []

    def afterwards() -> list[str]:
        state = states[-1]
        if state.left_out:
            output.fields["limit"] = limit
            output.note(f"For the other rows, run the same command without --limit {limit}.")
        return state.changes()

    target: Destination | None = None
    task: Task

    def conclude() -> list[str]:
        if show is None:
            return []
        with output.while_busy(lambda: f"making {own['output']}"):
            return show(output, task.conclude())

    def destination(to: Path) -> Destination:
        nonlocal target
        target = task_destination(to, items, own, sheet, header, limit)
        return target

    def prepare(
        held: ExitStack, data_dir: Path, request: SubmitRequest, converter: Converter
    ) -> Preparation:
        # Imported only now, so that the nodes of --local start meanwhile.
        from p2pfleet.local.nodes import wants_volunteers
        from p2pfleet.publishing.command.task_request import TaskSource, start_task
        from p2pfleet.tasks.task import task_class

        nonlocal task
        task = task_class(kind)(**own)
        if system.owns_process:
            gc.freeze()
            gc.enable()
        make_folder(data_dir)
        folder = held.enter_context(scratch_folder(data_dir))
        read = 0

        def count(rows: int) -> None:
            nonlocal read
            read = rows

        output.note(f"loading the model {model}")
        source = TaskSource(model, items, sheet, options["yes"], precision, header, limit)
        states.append(source.state)
        tries_voting = options["local"] and wants_volunteers(request)
        folders = () if tries_voting else row_folders(data_dir, options["local"])
        with output.while_busy(lambda: f"preparing: {counted(read, 'row')} read" if read else ""):
            parts = start_task(
                task, source, request, data_dir, folder,
                converter, count, options["detach"], options["dry_run"],
                target.path if target else None, folders,
            )  # fmt: skip
        held.callback(parts.close)
        parts.collect = not no_collect

        def check(prepared: PreparedTask) -> None:
            if own.get("window") and prepared.noun != "window":  # its meaning in submit
                parts.request = request.changed(window_s=own["window"])
            if request.checking.strict and prepared.warnings:
                raise refused_by_strict(prepared.warnings)
            if options["verbose"]:
                first = "" if prepared.last else "the first "
                output.note(f"prepared {first}{counted(prepared.count, 'row')}")

        parts.when_ready(check)
        return parts

    stem = inputs[0].absolute().stem if len(inputs) == 1 else ""
    unused = unused_path(f"{stem}-{default.stem}", default.suffix)
    source = JobSource(
        prepare, destination, unused, always_saves=True, afterwards=afterwards, inputs=inputs,
        conclude=conclude,
    )  # fmt: skip
    return launch(output, place, source, **options)
