"""Command-line options, output and job submission that the example scripts share."""

from __future__ import annotations

import functools
import json
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

import click
from numpy.typing import NDArray

from p2pfleet import Client, Job, P2pfleetError

Arrays = dict[str, NDArray[Any]]

OK, FAILED, USAGE, DAMAGED, INTERRUPTED = 0, 1, 2, 6, 130
"""Exit codes, the same as those of ``p2pfleet``."""


@dataclass(frozen=True)
class Options:
    """The values of the options that every script has."""

    network: Path | None
    data_dir: Path | None
    nodes: int
    folder: Path
    as_json: bool

    def client(self, *, liars: int = 0, **local_terms: Any) -> Client:
        """Connect to ``--network``, or start a local network with ``liars`` and ``local_terms``."""
        if self.network is not None:
            return Client(self.network, self.data_dir)
        lying = f", {liars} of them returning wrong results" if liars else ""
        note(f"starting {self.nodes} volunteers on this machine{lying}")
        return Client.local(self.nodes, liars=liars, **local_terms)

    def make_folder(self, *, empty: bool = True) -> None:
        """Create the output folder. With ``empty``, refuse one that contains anything."""
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            if empty and any(self.folder.iterdir()):
                raise P2pfleetError(
                    f"{self.folder} is not empty.", "Use another --output, or remove it.", USAGE
                )
        except OSError as error:
            raise P2pfleetError(
                f"{self.folder} cannot be used: {error.strerror or error}.", "Use another --output."
            ) from error

    def show(self, document: Any, lines: Iterable[str]) -> None:
        """Print the result: ``document`` with ``--json``, otherwise ``lines``."""
        click.echo(json.dumps(document, indent=2) if self.as_json else "\n".join(lines))


def common_options(output: str) -> Callable[[Callable[..., int]], Callable[..., int]]:
    """Add the shared options and pass them as ``options``. ``output`` is the default folder."""

    def decorate(command: Callable[..., int]) -> Callable[..., int]:
        @click.option(
            "--network", type=click.Path(path_type=Path, dir_okay=False, exists=True),
            metavar="FILE", help="The network.toml to use (default: start local volunteers).",
        )  # fmt: skip
        @click.option(
            "--data-dir", type=click.Path(path_type=Path, file_okay=False), metavar="DIR",
            help="The publisher's data folder on --network (default: as for 'p2pfleet submit').",
        )  # fmt: skip
        @click.option(
            "--nodes", default=4, show_default=True, type=click.IntRange(2, 64),
            help="Number of local volunteers to start without --network.",
        )  # fmt: skip
        @click.option(
            "--output", "results", default=Path(output), show_default=True, metavar="DIR",
            type=click.Path(path_type=Path, file_okay=False), help="Folder for the results.",
        )  # fmt: skip
        @click.option("--json", "as_json", is_flag=True, help="Print one JSON document.")
        @click.option("--debug", is_flag=True, expose_value=False, help="Show error tracebacks.")
        @functools.wraps(command)
        def with_options(
            network: Path | None, data_dir: Path | None, nodes: int, results: Path, as_json: bool,
            **others: Any,
        ) -> int:  # fmt: skip
            options = Options(network, data_dir, nodes, results.absolute(), as_json)
            return command(options=options, **others)

        return with_options

    return decorate


def compute(options: Options, job: Job) -> tuple[str, list[Arrays]]:
    """Publish ``job``, wait for it, and return its id and the final outputs in input order.

    Outputs and certificates are also saved in the subfolder ``results``, for ``p2pfleet verify``.
    """
    with options.client() as client:
        published = client.publish(job)
        for text in (*published.notes, published.progress()):
            note(str(text))
        outputs, shown = {}, time.monotonic()
        for result in published.results(final=True):
            outputs[result.index] = result.answer()
            if time.monotonic() > shown + 1:
                note(str(published.progress()))
                shown = time.monotonic()
        progress = published.progress()
        if len(outputs) < progress.units:
            raise P2pfleetError(f"The job ended early: {progress}.", "Run the script again.")
        published.save(options.folder / "results")
    return published.id, [outputs[index] for index in sorted(outputs)]


def note(text: str) -> None:
    """Print a progress line on standard error."""
    click.echo(text, err=True)


def table(headings: Sequence[str], rows: Iterable[Sequence[Any]]) -> list[str]:
    """Format aligned columns: numbers to the right, text to the left, no control characters."""
    columns = []
    for values in zip(headings, *rows, strict=True):
        cells = ["".join(filter(str.isprintable, str(value))) for value in values]
        numeric = all(cell.lstrip("+-").replace(".", "", 1).isdigit() for cell in cells[1:])
        width = max(map(len, cells))
        columns.append([cell.rjust(width) if numeric else cell.ljust(width) for cell in cells])
    return ["  ".join(row).rstrip() for row in zip(*columns, strict=True)]


def run(command: click.Command) -> NoReturn:
    """Run a script's command, report errors as ``p2pfleet`` does, and exit."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(command.main(standalone_mode=False))
    except P2pfleetError as error:
        _fail(error)
    except click.ClickException as error:
        _fail(P2pfleetError(error.format_message(), "See --help.", USAGE))
    except KeyboardInterrupt, click.Abort:
        _fail(P2pfleetError("interrupted.", code=INTERRUPTED))


def _fail(error: P2pfleetError) -> NoReturn:
    if "--debug" in sys.argv:
        traceback.print_exc()
    note(f"error: {error}")
    if "--json" in sys.argv:
        problem = {"message": error.message, "advice": error.advice, "code": int(error.code)}
        click.echo(json.dumps({"error": problem}, indent=2))
    sys.exit(int(error.code))
