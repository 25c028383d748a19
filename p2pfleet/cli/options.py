"""Options and argument parsers shared by several commands."""

import functools
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from p2pfleet.cli.output import Output
from p2pfleet.core.errors import suggest, usage_error
from p2pfleet.node.data_dir import DataDir
from p2pfleet.publishing.records.effort import span_ms

FILE = click.Path(path_type=Path, dir_okay=False)
FOLDER = click.Path(path_type=Path, file_okay=False)
BY_DEFAULT = "(default: P2PFLEET_DATA_DIR, or the platform's data folder)"
_JOB_TEXT = re.compile(r"[0-9a-fA-F]{8,64}", re.ASCII)


def stacked[Command: Callable[..., Any]](
    *options: Callable[[Any], Any],
) -> Callable[[Command], Command]:
    """Combine options into one decorator; ``--help`` lists them in this order."""

    def decorate(command: Command) -> Command:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


def _output_flag(flag: str, attribute: str, help: str) -> Callable[[Any], Any]:
    """Return a flag that turns on an ``attribute`` of the :class:`Output`."""

    def turn_on(context: click.Context, _: click.Parameter, given: bool) -> None:
        if given:
            setattr(context.ensure_object(Output), attribute, True)

    return click.option(
        flag, is_flag=True, is_eager=True, expose_value=False, callback=turn_on, help=help
    )


def with_output(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--json`` and ``--debug``, and pass the :class:`Output` as the first argument."""
    document = "Print one JSON document on standard output and everything else on standard error."
    return stacked(
        _output_flag("--json", "as_json", document),
        _output_flag("--debug", "debug", "Show the traceback of an error."),
    )(click.pass_obj(command))


def _not_a_link(_: click.Context, __: click.Parameter, file: Path | None) -> Path | None:
    if file is not None and re.match(r"(?i)https?:/|p2pfleet-invitation-", str(file)):
        raise usage_error(
            "--network takes a network file, not a link or an invitation.",
            suggest("Give that to: {}", "join LINK"),
        )
    return file


def data_dir_option[Command: Callable[..., Any]](help: str) -> Callable[[Command], Command]:
    """``--data-dir`` for a command without ``--network``. Suggested commands repeat it."""

    def remember(context: click.Context, _: click.Parameter, folder: Path | None) -> Path | None:
        context.ensure_object(Output).place = DataDir(folder, None)
        return folder

    return click.option(
        "--data-dir", type=FOLDER, metavar="DIR", help=help, callback=remember, is_eager=True
    )


def in_folder(help: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Like :func:`with_output`, and pass the folder that ``--data-dir`` selects after it."""

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        @data_dir_option(help)
        @with_output
        @functools.wraps(command)
        def with_folder(output: Output, data_dir: Path | None, **rest: Any) -> Any:
            return command(output, DataDir(data_dir, None).folder, **rest)

        return with_folder

    return decorate


machines_folder = in_folder(f"The machine's data folder {BY_DEFAULT}.")
owners_folder = in_folder(f"The owner's data folder {BY_DEFAULT}.")


def located(command: Callable[..., Any]) -> Callable[..., Any]:
    """Like :func:`with_output`, and pass ``--data-dir`` and ``--network`` as ``place``.

    Without either, the id of a local job selects the folder in which that is cached.
    """

    @data_dir_option(f"The node's data folder {BY_DEFAULT}.")
    @click.option(
        "--network", type=FILE, metavar="FILE",
        callback=_not_a_link,
        help="The network file (default: network.toml in the data folder). Without --data-dir, a "
        "network other than the default folder's uses its subfolder networks/NAME-ID.",
    )  # fmt: skip
    @with_output
    @functools.wraps(command)
    def with_place(
        output: Output, /, data_dir: Path | None, network: Path | None, **rest: Any
    ) -> Any:
        if (job := rest.get("job_id")) and data_dir is network is None:
            from p2pfleet.local.cache import local_publisher_of

            data_dir = local_publisher_of(job)
        output.place = DataDir(data_dir, network)
        return command(output, place=output.place, **rest)

    return with_place


def parse_duration(text: str) -> int:
    """Milliseconds in ``2h``, ``90m``, ``1h30m``, ``45s`` or ``2d``."""
    found = span_ms(text)
    if found is None:
        raise click.BadParameter(
            f"{text[:80]!r} is not a duration; use a form like 2h, 1h30m or 45s, up to one year."
        )
    return found


def parse_job_text(text: str) -> str:
    """A job's id, or its first digits, eight at least."""
    if not _JOB_TEXT.fullmatch(text):
        raise usage_error(
            f"{text[:80]!r} is not a job id.",
            suggest("Give at least its first 8 hexadecimal digits (see '{}').", "job list"),
        )
    return text.lower()
