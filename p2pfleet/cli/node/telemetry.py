"""The ``telemetry watch`` command: the running node's sources, live."""

from __future__ import annotations

import contextlib
import json
import shutil
import sys
import textwrap
import time
from typing import TypedDict

import click
import msgspec

from p2pfleet.adapters.control.client import RESTART
from p2pfleet.cli.node.control import client_of
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, duration, exit_codes, table
from p2pfleet.core.errors import ExitCode, usage_error
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.replies.energy import PolicyLimit
from p2pfleet.ports.replies.node import STATUS
from p2pfleet.ports.telemetry import SourceState

EVERY_S = 1.0
_USES = {
    "ok": "ok",
    "unused": "not needed",
    "unknown": "unknown",
    "stale": "too old",
    "unconfirmed": "retained; waits for a heartbeat",
    "overridden": "another source is newer",
}


class Snapshot(TypedDict):
    utc_ms: int
    action: str
    share_pct: int
    code: str
    sentence: str
    limits: list[PolicyLimit]
    sources: list[SourceState]


@click.group()
def telemetry() -> None:
    """Watch what the car, the home and this machine report."""


@telemetry.command(epilog=exit_codes(ExitCode.NO_NODE))
@click.option("--once", is_flag=True, help="Print the current state and exit.")
@located
def watch(output: Output, place: DataDir, once: bool) -> None:
    """Show each source's values, their age, and what the energy policy makes of them.

    Follows the running node until Ctrl-C. A terminal is redrawn every second. Otherwise the state
    is printed whenever more than an age changes; with --json, as one object per line.
    """
    if once:
        view = _view(place)
        output.result(view, lines_of(view))
        return
    with contextlib.suppress(KeyboardInterrupt):
        _follow(output, place)


def _follow(output: Output, place: DataDir) -> None:
    shown: object = None
    while True:
        view = _view(place)
        if sys.stdout.isatty() and not output.as_json:
            click.clear()
            output.result(view, lines_of(view))
        elif _content(view) != shown:
            shown = _content(view)
            if output.as_json:
                click.echo(json.dumps(msgspec.to_builtins(view)))
            else:
                output.result(view, [*lines_of(view), ""])
        time.sleep(EVERY_S)


def _view(place: DataDir) -> Snapshot:
    """Ask the node for its decision, its limits and its sources."""
    energy = STATUS.call_sync(client_of(place))["energy"]
    if "limits" not in energy:
        raise usage_error("The running node is of release 0.1.0, which reports no values.", RESTART)
    return msgspec.convert({"utc_ms": time.time_ns() // 1_000_000, **energy}, Snapshot)


def _content(view: Snapshot) -> object:
    """Return a view without the ages, and without the sentences, which contain ages."""
    return (
        view["code"],
        view["share_pct"],
        [(limit["code"], limit["preference"]) for limit in view["limits"]],
        [(source.connected, bool(source.trouble)) for source in view["sources"]],
        [
            (one.sensor, _value(one.value), one.use)
            for source in view["sources"]
            for one in source.values
        ],
    )


def lines_of(view: Snapshot) -> list[str]:
    """Format a view: the decision, every limit that applies, and a table for each source."""
    clock = time.strftime("%H:%M:%S", time.localtime(view["utc_ms"] / 1000))
    lines = [f"{clock}  {view['sentence']}"]
    lines += [
        f"  {limit['preference'] or limit['code']}: {limit['text']}" for limit in view["limits"]
    ]
    width = shutil.get_terminal_size((100, 24)).columns
    for source in view["sources"]:
        state = "connected" if source.connected else "not connected"
        lines += ["", f"{source.name}: {state}"]
        trouble = f"{source.trouble} {source.advice}"
        lines += textwrap.wrap(trouble, width, initial_indent="  ", subsequent_indent="  ")
        rows = [
            (
                one.sensor,
                _value(one.value),
                None if one.age_s is None else duration(one.age_s),
                _USES.get(one.use, f"pauses: {one.use}"),
            )
            for one in source.values
        ]
        if rows:
            lines += [f"  {line}" for line in table(("sensor", "value", "age", "policy"), rows)]
    if not view["sources"]:
        lines += ["", "No source is configured; see docs/volunteering/telemetry.md."]
    return lines


def _value(value: float | bool | None) -> str | bool | None:
    return value if value is None or isinstance(value, bool) else f"{round(value, 3):g}"
