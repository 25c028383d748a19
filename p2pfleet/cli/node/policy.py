"""The ``policy`` commands: preview the energy policy, and list the programs that pause work."""

from __future__ import annotations

import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from p2pfleet.cli.options import FILE, located
from p2pfleet.cli.output import Output, exit_codes, table
from p2pfleet.config.machine_share import default_settings
from p2pfleet.core.errors import ExitCode, P2pfleetError, suggest, usage_error
from p2pfleet.core.model.amounts import duration
from p2pfleet.node.data_dir import DataDir, is_volunteer_profile, profile_file
from p2pfleet.ports.replies.node import CONFIGURE, SETTINGS
from p2pfleet.resources import resource_path

if TYPE_CHECKING:
    from p2pfleet.adapters.control.client import ControlClient
    from p2pfleet.config.preferences import OwnerPreferences
    from p2pfleet.energy.preview.replay import Pace

ROWS_SHOWN = 100
WEEK = 7
MADE_UP = "commuter"


@click.group()
def policy() -> None:
    """Preview and change the energy policy, which decides when this machine computes."""


@policy.command(epilog=exit_codes())
@click.option("--add", "added", multiple=True, metavar="NAME", help="Add a program; repeatable.")
@click.option("--remove", "removed", multiple=True, metavar="NAME", help="Remove one; repeatable.")
@located
def programs(
    output: Output, place: DataDir, added: tuple[str, ...], removed: tuple[str, ...]
) -> None:
    """Show or change the programs for which work pauses, such as a game or a film player.

    NAME is a program's file, such as blender or Cyberpunk2077.exe, in any case. While one runs, the
    node hands back its units and frees its memory and the GPU. A change applies at once.
    """
    from p2pfleet.config.program_list import change_saved_list, changed_list
    from p2pfleet.node.project.folders import home_of
    from p2pfleet.node.project.transitions import with_or_without_node
    from p2pfleet.system.desktop.programs import RunningPrograms

    def in_node(client: ControlClient) -> tuple[list[str], list[str]]:
        view = SETTINGS.call_sync(client)
        before = msgspec.convert(view["values"]["pause_for_programs"], list[str])
        after = changed_list(before, added, removed)
        if added or removed:
            view = CONFIGURE.call_sync(client, pause_for_programs=after)
        return after, view["warnings"]

    listed, warnings = with_or_without_node(
        place.folder,
        in_node,
        lambda: (change_saved_list(home_of(place.folder), added, removed), []),
    )
    running = RunningPrograms().find(listed)
    rows = [(name, "running" if name in running else "not running") for name in listed]
    empty = suggest("work pauses for no program; add one with '{}'", "policy programs --add NAME")
    lines = [*table(("work pauses for", "now"), rows), *warnings]
    output.result(
        {"programs": listed, "running": running, "warnings": warnings}, lines if rows else [empty]
    )


@policy.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.option(
    "--day", "days", multiple=True, metavar="FILE",
    help="A recorded day; repeat in chronological order (default: this node's recordings of the "
    f"past week). '{MADE_UP}' is a built-in synthetic day.",
)  # fmt: skip
@click.option(
    "--profile",
    metavar="NAME|FILE",
    help="Use this profile's preferences instead of the data folder's.",
)
@click.option(
    "--set", "changes", multiple=True, metavar="KEY=VALUE",
    help="Override a preference, e.g. min_soc_pct=50 or max_price_per_kwh=0.3; false disables it.",
)  # fmt: skip
@click.option(
    "--output", "file", type=FILE, metavar="FILE",
    help="Also draw a chart: FILE.svg, or FILE.png if an SVG converter is installed.",
)  # fmt: skip
@located
def preview(
    output: Output,
    place: DataDir,
    days: tuple[str, ...],
    profile: str | None,
    changes: tuple[str, ...],
    file: Path | None,
) -> None:
    """Show when this machine would have computed, and why it would have paused.

    Recorded telemetry is replayed through the policy that a running node uses, with the preferences
    in node.toml. Nothing is changed, and nothing leaves the machine.
    """
    from p2pfleet.adapters.telemetry.recorded_lines import moments
    from p2pfleet.config.preferences import load_preferences
    from p2pfleet.energy.preview.picture_file import check_picture, save_picture
    from p2pfleet.energy.preview.replay import preview as previewed
    from p2pfleet.energy.preview.summary import headline, preview_view

    if file is not None:
        check_picture(file)
    own = place.folder / "node.toml"
    chosen = profile_file(profile) if profile else own if own.exists() else None
    preferences = load_preferences(chosen, changes)
    if chosen is None or is_volunteer_profile(chosen):
        slots = default_settings(place.folder).get("slots", 1)
        preferences = msgspec.structs.replace(preferences, slots=slots)
    paths = _days(days, place)
    pace = _pace(place, preferences)
    found = previewed(moments(paths), preferences, pace)
    view = preview_view(found, preferences, pace)
    if chosen is None:
        view["warnings"].append(
            f"There is no {own}, so nothing limits this machine; try --profile vehicle."
        )
    if file is not None:
        from p2pfleet.energy.preview.chart import picture

        save_picture(file, picture(found, headline(view), preferences.meter.currency))
        view["picture"] = str(file)
    output.result(view, lines_of(view, headline(view)))


def _days(named: tuple[str, ...], place: DataDir) -> list[Path]:
    from p2pfleet.adapters.telemetry.recording import FOLDER, recorded_days

    if named:
        made_up = resource_path("testnet", "days", f"{MADE_UP}.jsonl")
        return [
            made_up if name == MADE_UP and not Path(name).exists() else Path(name) for name in named
        ]
    found = recorded_days(place.folder / FOLDER)
    if not found:
        raise usage_error(
            f"No telemetry has been recorded in {place.folder / FOLDER} yet.",
            "A running node records its sensor readings unless heard_days is 0 in node.toml. To "
            f"try a synthetic day, use --day {MADE_UP}",
        )
    return found


def _pace(place: DataDir, preferences: OwnerPreferences) -> Pace:
    """Estimate what computing uses on this machine, from its energy ledger if there is one."""
    from p2pfleet.cli.node.energy import read_energy
    from p2pfleet.energy.preview.summary import pace_of

    try:
        ledger = read_energy(place, WEEK, None)
    except P2pfleetError:
        ledger = None  # the preview then guesses, and says so
    return pace_of(ledger, preferences)


def lines_of(view: dict[str, Any], headline: str) -> list[str]:
    """Format a preview as text."""
    from p2pfleet.energy.preview.chart import WORDS

    begin, end = (datetime.datetime.fromisoformat(view[name]) for name in ("from", "until"))
    lines = [f"from {begin:%A %d %B %H:%M} to {end:%A %d %B %H:%M}, local time:", headline]
    if view["wear"]:
        lines.append(f"battery wear: {view['wear']:.2g} {view['currency']}".rstrip())
    rows = [
        (
            f"{datetime.datetime.fromisoformat(span['from']):%a %H:%M}",
            _length(span["minutes"]),
            f"{span['share_pct']} %" if span["action"] == "throttle" else span["action"],
            span["sentence"].partition(": ")[2] or span["sentence"],
        )
        for span in view["spans"]
    ]
    lines += ["", *table(("from", "for", "action", "why"), rows[:ROWS_SHOWN])]
    if len(rows) > ROWS_SHOWN:
        lines.append(f"({len(rows) - ROWS_SHOWN} more lines are not shown; --json lists all)")
    if view["reasons"]:
        sums = [
            (WORDS[row["code"]], row["pauses"], _length(row["minutes"])) for row in view["reasons"]
        ]
        lines += ["", *table(("paused for", "times", "total"), sums)]
    lines += ["", "assumptions:", *(f"- {each}" for each in view["assumptions"])]
    lines += [f"warning: {each}" for each in view["warnings"]]
    if "picture" in view:
        lines += ["", f"chart saved to {view['picture']}"]
    return lines


def _length(minutes: float) -> str:
    return duration(minutes * 60).removesuffix(" 0 s").removesuffix(" 0 min")
