"""Command output: a JSON document or text lines, and errors with advice.

Names, reasons and software versions come from untrusted peers, so control characters are escaped
before anything reaches a terminal.
"""

import json
import re
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import click
import msgspec

from p2pfleet.cli.hints import rendered
from p2pfleet.core.errors import Advice, ExitCode, P2pfleetError
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.logs import clean

BUSY_EVERY_S = 10.0

MEANINGS = {
    ExitCode.OK: "success",
    ExitCode.FAILED: "complete or partial failure",
    ExitCode.USAGE: "invalid command line or configuration file",
    ExitCode.UNTRUSTED: "consistent, but not signed by a trusted publisher",
    ExitCode.NO_NODE: "no node is running in the data folder, or it does not respond",
    ExitCode.NO_PEERS: "no other node is taking part",
    ExitCode.DAMAGED: "a p2pfleet file is damaged",
    ExitCode.UNKEPT: "published, but on too few peers for the publisher to go offline",
    ExitCode.INTERRUPTED: "interrupted (Ctrl-C or SIGTERM)",
}


def exit_codes(*codes: ExitCode) -> str:
    """An epilog for ``--help`` that documents the exit codes of a command."""
    listed = sorted({ExitCode.OK, ExitCode.FAILED, ExitCode.USAGE, ExitCode.INTERRUPTED, *codes})
    lines = "\n".join(f"  {int(code):>3}  {MEANINGS[code]}" for code in listed)
    return f"\b\nExit codes:\n{lines}"


class CommandFailed(P2pfleetError):
    """An error that leaves something behind which the JSON document must tell, such as a job."""

    def __init__(
        self, message: str, advice: str | Advice, code: ExitCode, document: Mapping[str, Any]
    ) -> None:
        super().__init__(message, advice, code)
        self.document = dict(document)


class Output:
    """Prints a command's result on standard output and everything else on standard error.

    Suggested commands get the options that select ``place``, the command's data folder. ``fields``
    are added to the document of the result. ``above_bar`` prints notes while a progress bar shows.
    """

    def __init__(self, as_json: bool = False, debug: bool = False) -> None:
        self.as_json = as_json
        self.debug = debug
        self.place: DataDir | None = None
        self.fields: dict[str, Any] = {}
        self.above_bar: Callable[[str], None] | None = None

    def note(self, text: str | Advice) -> None:
        """Print a line on standard error."""
        line = clean(rendered(text, self.place))
        if self.above_bar is None:
            click.echo(line, err=True)
        else:
            self.above_bar(line)

    @contextmanager
    def while_busy(self, status: Callable[[], str]) -> Iterator[None]:
        """Print ``status()``, unless it is empty, every ``BUSY_EVERY_S`` while the block runs."""
        done = threading.Event()

        def report() -> None:
            while not done.wait(BUSY_EVERY_S):
                if text := status():
                    self.note(text)

        thread = threading.Thread(target=report, daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()

    def early(self, text: str) -> None:
        """A line of the result that somebody may need before the end; no part of the JSON."""
        click.echo(clean(text), err=self.as_json)
        sys.stdout.flush()

    def result(self, document: Any, lines: Iterable[str | Advice]) -> None:
        """The result: ``document`` with ``--json``, else ``lines``."""
        if self.as_json:
            document = document | self.fields if self.fields else document
            click.echo(json.dumps(document, indent=2, default=msgspec.to_builtins))
            return
        for line in lines:
            click.echo(clean(rendered(line, self.place)))

    def error(self, error: P2pfleetError) -> None:
        """``error`` for a person, and as the document with ``--json``."""
        if self.debug:
            traceback.print_exception(error)
        advice = rendered(error.suggestion, self.place)
        click.echo(clean(f"error: {error.message} {advice}".strip(), keep="\n"), err=True)
        if not self.as_json:
            return
        problem: dict[str, Any] = {
            "message": error.message,
            "advice": advice,
            "code": int(error.code),
        }
        mistakes = getattr(error, "mistakes", None)
        if mistakes:
            problem["mistakes"] = list(mistakes)
        click.echo(json.dumps({"error": problem, **getattr(error, "document", {})}, indent=2))


def can_ask(output: Output) -> bool:
    """Return whether the command is interactive."""
    return not output.as_json and sys.stdin.isatty() and sys.stderr.isatty()


_NUMBER = re.compile(r"[0-9]+(\.[0-9]+)?( .?FLOP)?")


def table(headings: Sequence[str], rows: Iterable[Sequence[Any]]) -> list[str]:
    """Lines with aligned columns: numbers to the right, text to the left."""
    listed = [[_cell(value) for value in row] for row in rows]
    numeric = [
        bool(listed) and all(_NUMBER.fullmatch(row[column]) for row in listed)
        for column in range(len(headings))
    ]
    widths = [
        max(len(text) for text in column)
        for column in zip(headings, *listed, strict=True)
    ]  # fmt: skip
    lines = []
    for row in [list(headings), *listed]:
        cells = [
            text.rjust(width) if right else text.ljust(width)
            for text, width, right in zip(row, widths, numeric, strict=True)
        ]
        lines.append("  ".join(cells).rstrip())
    return lines


def _cell(value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:.3f}"
    return clean(str(value))[:140] if value not in (None, "") else "-"


def date_text(wall_ms: int) -> str:
    """Format a time by the wall clock, in the local time zone."""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(wall_ms / 1000))


def flop(operations: int) -> str:
    """An amount of work or credit for people: ``45 FLOP``, ``6.49 GFLOP``, ``120 TFLOP``."""
    value, prefixes = float(f"{operations:.3g}"), ["", *"kMGTPEZ"]
    while value >= 1000 and len(prefixes) > 1:
        value, prefixes = value / 1000, prefixes[1:]
    return f"{value:.3g} {prefixes[0]}FLOP"
