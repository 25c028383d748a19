"""``policy preview``: when this machine would have computed, on a day that was recorded."""

from __future__ import annotations

import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfleet.cli.options import common, located
from p2pfleet.cli.output import Output, duration, exit_codes, table
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.node.data_dir import DataDir, profile_file

if TYPE_CHECKING:
    from p2pfleet.config.preferences import OwnerPreferences
    from p2pfleet.energy.preview.replay import Pace

ROWS_SHOWN = 100
WEEK = 7
MADE_UP = "commuter"


@click.group()
def policy() -> None:
    """When this machine may compute."""


@policy.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.option(
    "--day", "days", multiple=True, metavar="FILE",
    help="A recorded day; several in their order. Without it: what this node recorded in the past "
    f"week. '{MADE_UP}' is a made-up one, to try.",
)  # fmt: skip
@click.option(
    "--profile",
    metavar="NAME|FILE",
    help="The preferences of this profile instead of the folder's.",
)
@click.option(
    "--set", "changes", multiple=True, metavar="KEY=VALUE",
    help="Try another preference, like min_soc_pct=50 or max_price_per_kwh=0.3; false is off.",
)  # fmt: skip
@click.option(
    "--output", "file", type=click.Path(path_type=Path, dir_okay=False), metavar="FILE",
    help="Draw it as well: FILE.svg, or FILE.png if a program for that is installed.",
)  # fmt: skip
@located
@common
@click.pass_obj
def preview(
    output: Output,
    place: DataDir,
    days: tuple[str, ...],
    profile: str | None,
    changes: tuple[str, ...],
    file: Path | None,
) -> None:
    """Show when this machine would have computed, and why not in between.

    What was recorded is told to the rule that decides in a running node, with the preferences of
    node.toml. Nothing is changed by it, and nothing leaves the machine.
    """
    from p2pfleet.adapters.telemetry.recorded_lines import moments
    from p2pfleet.cli.picture_file import check_picture, save_picture
    from p2pfleet.config.preferences import load_wishes
    from p2pfleet.energy.preview.replay import preview as previewed
    from p2pfleet.energy.preview.summary import headline, preview_view

    if file is not None:
        check_picture(file)
    own = place.folder / "node.toml"
    chosen = profile_file(profile) if profile else own if own.exists() else None
    wishes = load_wishes(chosen, changes)
    paths = _days(days, place)
    pace = _pace(place, wishes)
    found = previewed(moments(paths), wishes, pace)
    view = preview_view(found, wishes, pace)
    if chosen is None:
        view["warnings"].append(
            f"There is no {own}, so nothing limits this machine; try --profile vehicle."
        )
    if file is not None:
        from p2pfleet.energy.preview.chart import picture

        save_picture(file, picture(found, headline(view), wishes.meter.currency))
        view["picture"] = str(file)
    output.result(view, lines_of(view, headline(view)))


def _days(named: tuple[str, ...], place: DataDir) -> list[Path]:
    from p2pfleet.adapters.telemetry.recording import FOLDER, recorded_days
    from p2pfleet.resources import resource_path

    if named:
        made_up = resource_path("testnet", "days", f"{MADE_UP}.jsonl")
        return [
            made_up if name == MADE_UP and not Path(name).exists() else Path(name) for name in named
        ]
    found = recorded_days(place.folder / FOLDER)
    if not found:
        raise P2pfleetError(
            f"Nothing was recorded in {place.folder / FOLDER} yet.",
            "A node writes down what its sensors say while it runs, unless heard_days is 0 in "
            f"node.toml. Until then look at a made-up day: --day {MADE_UP}",
            ExitCode.USAGE,
        )
    return found


def _pace(place: DataDir, wishes: OwnerPreferences) -> Pace:
    """What computing takes here, by the ledger of energy if there is one."""
    from p2pfleet.adapters.control.client import ControlClient
    from p2pfleet.cli.node.energy_offline import STORE_FILE, energy_offline
    from p2pfleet.energy.preview.summary import pace_of

    client, ledger = ControlClient(place.folder), None
    try:
        if client.alive():
            ledger = client.call("energy", days=WEEK, job=None)
        elif (place.folder / STORE_FILE).is_file():
            ledger = energy_offline(place, WEEK, None)
    except P2pfleetError:
        ledger = None  # a guess will do, and is told to be one
    return pace_of(ledger, wishes)


def lines_of(view: dict[str, Any], headline: str) -> list[str]:
    """A preview for a person."""
    begin, end = (datetime.datetime.fromisoformat(view[name]) for name in ("from", "until"))
    lines = [f"from {begin:%A %d %B %H:%M} to {end:%A %d %B %H:%M}, local time:", headline]
    if view["wear"]:
        lines.append(f"wear of the battery: {view['wear']:.2g} {view['currency']}".rstrip())
    rows = [
        (
            f"{datetime.datetime.fromisoformat(span['from']):%a %H:%M}",
            _length(span["minutes"]),
            f"{span['share_pct']} %" if span["action"] == "throttle" else span["action"],
            span["sentence"].partition(": ")[2] or span["sentence"],
        )
        for span in view["spans"]
    ]
    lines += ["", *table(("from", "for", "does", "why"), rows[:ROWS_SHOWN])]
    if len(rows) > ROWS_SHOWN:
        lines.append(f"({len(rows) - ROWS_SHOWN} more lines are not shown; --json has all)")
    if view["reasons"]:
        sums = [(row["code"], row["pauses"], _length(row["minutes"])) for row in view["reasons"]]
        lines += ["", *table(("paused for", "times", "in all"), sums)]
    lines += ["", "what this rests on:", *(f"- {each}" for each in view["assumptions"])]
    lines += [f"warning: {each}" for each in view["warnings"]]
    if "picture" in view:
        lines += ["", f"drawn in {view['picture']}"]
    return lines


def _length(minutes: float) -> str:
    return duration(minutes * 60).removesuffix(" 0 s").removesuffix(" 0 min")
