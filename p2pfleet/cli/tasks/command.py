"""Build the command of a task: prepare the job here, then publish it like ``submit``.

Tasks import numpy, so they are imported only when a command runs. A test compares the choices and
defaults in the help with theirs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click
import msgspec

from p2pfleet.cli.jobs.convert import converter, yes_option
from p2pfleet.cli.jobs.destination import (
    FORMAT_NAMES,
    Destination,
    check_beside,
    check_one_recording,
    checked_destination,
    unused_path,
)
from p2pfleet.cli.jobs.publication import Submission
from p2pfleet.cli.jobs.submit import JobSource, launch
from p2pfleet.cli.jobs.terms import EXIT_CODES, PublishingCommand, job_options, table_options
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output
from p2pfleet.core.model.job import WINDOW_MAX_MS, WINDOW_MIN_MS
from p2pfleet.jobs.results.folder import SUBTITLES
from p2pfleet.jobs.submit.input_files import check_exists
from p2pfleet.jobs.submit.request import SubmitRequest, refused_by_strict
from p2pfleet.node.data_dir import DataDir, make_folder
from p2pfleet.node.scratch import scratch_folder

_EPILOG = (
    "Rows that cannot be read are counted in a warning and marked in the column 'error'; the exit "
    "code stays 0 unless --strict is given. The job options of 'p2pfleet submit --help', such as "
    f"--quorum, --private and --deadline, also work here.\n\n{EXIT_CODES}"
)

column_option = click.option(
    "--column", metavar="NAME", help="The table's column to read, if there is a choice."
)
fast_decode_option = click.option(
    "--fast-decode", is_flag=True,
    help="Decode large JPEG photos at a reduced size. It is faster, but changes results slightly.",
)  # fmt: skip
pixel_range_option = click.option(
    "--pixel-range", metavar="LOW:HIGH|each",
    help="Black and white in pictures of over 8 bits, or each picture's own extremes (default: "
    "the bits that the whole input uses).",
)  # fmt: skip
max_tokens_option = click.option(
    "--max-tokens", metavar="N", type=click.IntRange(1),
    help="Truncate texts to N tokens (default: the model's limit).",
)  # fmt: skip

window_option = click.option(
    "--window", metavar="SECONDS",
    type=click.FloatRange(WINDOW_MIN_MS / 1000, WINDOW_MAX_MS // 1000),
    help="For sound: the length of a window (default: the model's).",
)  # fmt: skip
sound_options = (
    window_option,
    click.option(
        "--overlap", metavar="SECONDS", type=float, default=0, help="How far windows overlap."
    ),
    click.option(
        "--rate", metavar="HZ", type=int, help="The model's sample rate, if it states none."
    ),
)


def task_command(
    kind: str, default: str, text: str, *options: Callable[[Any], Any]
) -> click.Command:
    """Build the command of a task, with the arguments and job options that all tasks have.

    Args:
        kind: The task's kind, which is the command's name.
        default: The end of the default output's name, such as ``"labels.csv"``.
        text: The command's help.
        *options: A click option for each field of the task.
    """

    @click.option(
        "--output", "to", metavar="FILE|DIR", type=click.Path(path_type=Path),
        help=f"A {FORMAT_NAMES} file, or a results folder with certificates (default: "
        f"INPUT-{default}).",
    )  # fmt: skip
    @click.option(
        "--verbose", is_flag=True,
        help="Also print the job's id and technical notes, and count work units instead of rows.",
    )  # fmt: skip
    @yes_option
    @table_options
    @job_options(brief=True, has_window=window_option in options)
    @located
    def run(
        output: Output, /, place: DataDir, model: str, inputs: tuple[Path, ...], **given: Any
    ) -> int:
        own = {name: given.pop(name) for name in names}
        return _run(output, place, kind, model, inputs, Path(default), own, given)

    model = click.argument("model", metavar="MODEL")
    inputs = click.argument("inputs", type=click.Path(path_type=Path), nargs=-1, required=True)
    for option in reversed((model, inputs, *options)):
        option(run)
    command = click.command(kind, PublishingCommand, help=text, epilog=_EPILOG)(run)
    names = [str(one.name) for one in command.params[2 : 2 + len(options)]]
    return command


def _run(
    output: Output,
    place: DataDir,
    kind: str,
    model: str,
    inputs: tuple[Path, ...],
    default: Path,
    own: dict[str, Any],
    options: dict[str, Any],
) -> int:
    """Publish a task with its ``own`` options and the ``options`` of the job."""
    sheet, yes = options.pop("sheet"), options.pop("yes")
    verbose, precision = options.pop("verbose"), options.pop("precision", None)
    header = options.pop("header")
    inputs = tuple(path.expanduser() for path in inputs)
    items = inputs[0] if len(inputs) == 1 else list(inputs)
    for path in inputs:
        check_exists(path)

    def destination(to: Path, reads: Sequence[Path]) -> Destination:
        target = checked_destination(to, reads, transcript="subtitles" in own)
        check_beside(target, reads, bool(own.get("subtitles")))
        if target.form in SUBTITLES:
            check_one_recording(target, items, own["column"], sheet, header)
        return target

    def prepare(
        held: ExitStack, data_dir: Path, request: SubmitRequest, submission: Submission
    ) -> SubmitRequest:
        # Imported only now, so that the nodes of --local start meanwhile.
        from p2pfleet.jobs.parts.preparation import with_task
        from p2pfleet.jobs.task_request import TaskSource, start_task
        from p2pfleet.jobs.tasks import task_class

        task = task_class(kind)(**own)
        make_folder(data_dir)
        folder = held.enter_context(scratch_folder(data_dir))
        read = 0

        def count(rows: int) -> None:
            nonlocal read
            read = rows

        output.note(f"loading the model {model}")
        source = TaskSource(model, items, sheet, yes, precision, header)
        with output.while_busy(lambda: f"preparing: {read:,} rows read" if read else ""):
            parts = start_task(
                task, source, request, data_dir, folder,
                converter(output, yes, submission.announce), count, submission.whole,
            )  # fmt: skip
        held.callback(parts.close)
        prepared = parts.first
        if own.get("window") and prepared.noun != "window":  # the flag's meaning in submit
            request = parts.request = msgspec.structs.replace(request, window_s=own["window"])
        submission.parts = None if prepared.last else parts
        if request.strict and prepared.warnings:
            raise refused_by_strict(prepared.warnings)
        if verbose:
            first = "" if prepared.last else "the first "
            output.note(f"prepared {first}{prepared.count:,} rows as {prepared.units:,} units")
        submission.noun, submission.plain = None if verbose else prepared.noun, not verbose
        submission.tell(output, prepared.assumptions + prepared.warnings, prepared.notes)
        submission.counts_tokens = prepared.decoding is not None
        return with_task(request, prepared)

    stem = inputs[0].absolute().stem if len(inputs) == 1 else ""
    unused = unused_path(f"{stem}-{default.stem}", default.suffix)
    source = JobSource(prepare, inputs, unused, always_saves=True, destination=destination)
    return launch(output, place, source, **options)
