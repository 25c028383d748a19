"""The ``telemetry`` commands: set up a car's source, and watch the running node's sources."""

import contextlib
import json
import shutil
import sys
import textwrap
import time
from pathlib import Path
from typing import Any, TypedDict

import click
import msgspec

from p2pfleet.cli.node.control import client_of
from p2pfleet.cli.options import FILE, located, machines_folder, parse_duration
from p2pfleet.cli.output import Output, can_ask, exit_codes, table
from p2pfleet.core.errors import ExitCode, usage_error
from p2pfleet.core.model.amounts import duration
from p2pfleet.core.rules.energy.words import RULES
from p2pfleet.node.car.labels import LABELS, value_text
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
    """Set up a car, and watch what its sources report."""


@telemetry.command(epilog=exit_codes())
@click.option(
    "--source", default="", metavar="NAME",
    help="teslamate, fleet-telemetry, ovms, evcc or openevse.",
)  # fmt: skip
@click.option(
    "--broker", default="", metavar="ADDRESS",
    help="Its MQTT broker: HOST, HOST:PORT, or mqtts://HOST for TLS.",
)  # fmt: skip
@click.option("--user", default="", metavar="NAME", help="The user at the broker.")
@click.option(
    "--password-file", type=FILE, metavar="FILE",
    help="A file with that user's password, which is copied into the data folder.",
)  # fmt: skip
@click.option(
    "--ca-file", type=click.Path(exists=True, dir_okay=False, path_type=Path), metavar="FILE",
    help="The authority that signed the broker's certificate. Turns TLS on.",
)  # fmt: skip
@click.option("--car", default="", metavar="ID", help="The car, if the broker has several.")
@click.option("--base", default="", metavar="TOPIC", help="The base topic, if you changed it.")
@click.option("--only", is_flag=True, help="Also replace a charger's source by a car's, or back.")
@click.option(
    "--turn-off", multiple=True, metavar="RULE",
    help="Turn a rule off, such as max_battery_celsius. Repeatable.",
)  # fmt: skip
@click.option(
    "--turn-on", multiple=True, metavar="RULE",
    help="Turn a rule on again, with the vehicle profile's limit. Repeatable.",
)  # fmt: skip
@click.option(
    "--wait", default="40s", metavar="DURATION", show_default=True,
    help="How long to wait for the source's first message.",
)  # fmt: skip
@click.option("--no-check", is_flag=True, help="Save without connecting or asking.")
@machines_folder
def setup(
    output: Output,
    home: Path,
    password_file: Path | None,
    ca_file: Path | None,
    only: bool,
    turn_off: tuple[str, ...],
    turn_on: tuple[str, ...],
    wait: str,
    no_check: bool,
    **named: Any,
) -> None:
    """Connect a car's source, see what it reports, and save it.

    A terminal asks for what the options leave open, and about each rule whose value the source
    never sends. Without a terminal, such a rule stays on and the car does not compute, unless
    --turn-off names it. Run it again to change something. A running node adopts the result.
    """
    from p2pfleet.adapters.telemetry.secret_files import read_secret
    from p2pfleet.cli.node import car_setup
    from p2pfleet.node.car.answers import Answers

    if both := set(turn_on) & set(turn_off):
        raise usage_error(f"{min(both)[:40]} cannot be turned both on and off.", "Choose one.")
    config = car_setup.car_config(home)
    password = read_secret(str(password_file), "the password").value if password_file else ""
    given = car_setup.Given(
        Answers(**named, password=password),
        str(ca_file.absolute()) if ca_file else "",
        dict.fromkeys(turn_on, True) | dict.fromkeys(turn_off, False),
        only,
        parse_duration(wait) / 1000,
    )
    if can_ask(output) and not no_check:
        if saved := car_setup.ask(output, config, given):
            output.result(saved, [*car_setup.result_lines(saved), car_setup.apply(home)[1]])
        return
    saved, view = car_setup.run_script(config, given, not no_check)
    applied, said = car_setup.apply(home)
    undecided = [one for one in view["rules"] if given.rules.get(one["rule"], True)]
    output.result(
        {**saved, "values": view["values"], "undecided": undecided, "applied": applied},
        [
            *map(car_setup.value_line, view["values"]),
            *car_setup.result_lines(saved),
            *(f"{one['text']} To go without it: --turn-off {one['rule']}" for one in undecided),
            said,
        ],
    )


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
        f"  {RULES.get(limit['preference'], 'Paused')}: {limit['text']}" for limit in view["limits"]
    ]
    width = shutil.get_terminal_size((100, 24)).columns
    for source in view["sources"]:
        state = "connected" if source.connected else "not connected"
        lines += ["", f"{source.name}: {state}"]
        trouble = f"{source.trouble} {source.advice}"
        lines += textwrap.wrap(trouble, width, initial_indent="  ", subsequent_indent="  ")
        rows = [
            (
                LABELS[one.sensor][0],
                None if one.value is None else value_text(one.sensor, one.value),
                None if one.age_s is None else duration(one.age_s),
                _USES.get(one.use, "pauses"),
            )
            for one in source.values
        ]
        if rows:
            lines += [f"  {line}" for line in table(("sensor", "value", "age", "policy"), rows)]
    if not view["sources"]:
        lines += ["", "No source is configured."]
    return lines


def _value(value: float | bool | None) -> str | bool | None:
    return value if value is None or isinstance(value, bool) else f"{round(value, 3):g}"
