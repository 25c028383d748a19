"""The ``profile`` command: show or change what kind of node this machine is."""

from pathlib import Path
from typing import Any

import click

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.node.agreement import agreement_text, consent_to_change
from p2pfleet.cli.node.profiles.choice import KINDS, change_lines, finish_car
from p2pfleet.cli.options import machines_folder
from p2pfleet.cli.output import Output, can_ask, exit_codes
from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.node.agreement.agreement_text import agreement_rows, summary_rows
from p2pfleet.node.data_dir import PROFILES
from p2pfleet.node.profiles import (
    VEHICLE,
    ProfileChange,
    change_profile,
    check_keeps_car_rules,
    config_of,
    plan_change,
    profile_of,
)
from p2pfleet.node.project.folders import apply_projects, home_of
from p2pfleet.service.installed import service_of

_CAR_RULES_END = (
    "The car's rules end: the node no longer pauses for driving, for the car's charge or range, or "
    "to let the car sleep."
)


@click.command(epilog=exit_codes())
@click.argument("name", type=click.Choice(PROFILES), required=False)
@click.option("--agree", is_flag=True, help="Accept the new profile's agreement without a prompt.")
@click.option(
    "--drop-car-rules", is_flag=True,
    help="Confirm that this machine no longer runs in or beside a car, without a prompt.",
)  # fmt: skip
@click.option("--dry-run", is_flag=True, help="Only show the changes and the agreement.")
@machines_folder
def profile(
    output: Output, folder: Path, name: str | None, agree: bool, drop_car_rules: bool, dry_run: bool
) -> None:
    """Show or change what this machine is, such as a computer or a car.

    The identity, the projects and your own settings in node.toml stay, except settings that would
    weaken a car's rules or that need a car. A running node restarts with the new profile.
    """
    home = home_of(folder)
    if not (home / NODE_FILE).exists():
        raise usage_error(
            f"{home} has no {NODE_FILE}, so it has no profile yet.",
            suggest("Choose one when you join a project: {}", "join LINK --profile NAME"),
        )
    before, asks = profile_of(config_of(home)), can_ask(output) and not agree
    change = plan_change(home, name) if name else None
    if change is None:
        output.result(_document(before, None), [f"profile   {before}: {KINDS[before]}"])
    elif dry_run:
        terms = agreement_text(change.config) if change.config.slots else []
        output.result(_document(before, change), [*_lines(change), "", *terms])
        output.note("Nothing was changed.")
    else:
        _confirm(output, change, agree, drop_car_rules, asks)
        copy = change_profile(home, change.after, drop_car_rules=change.ends_car_rules)
        done = {"copy": str(copy), "restarted": _restart(output, home)}
        output.result(_document(before, change) | done, [*_lines(change), f"old file  {copy}"])
        _mention_system_service(output, change)
    if name and not dry_run:  # after the restart, so that the car's rules hold meanwhile
        finish_car(output, home, asks, is_new=change is not None and name == VEHICLE)


def _document(before: str, change: ProfileChange | None) -> dict[str, Any]:
    volunteer = change.config if change and change.config.slots else None
    return {
        "profile": change.after if change else before,
        "previous": before,
        "kept": list(change.kept) if change else [],
        "dropped": list(change.dropped) if change else [],
        "warning": _CAR_RULES_END if change and change.ends_car_rules else None,
        "terms": volunteer and summary_rows(volunteer),
        "agreement": volunteer and agreement_rows(volunteer),
        "copy": None,
        "restarted": False,
    }


def _lines(change: ProfileChange) -> list[str]:
    warning = [f"warning   {_CAR_RULES_END}"] if change.ends_car_rules else []
    return [*change_lines(change), *warning]


def _mention_system_service(output: Output, change: ProfileChange) -> None:
    service = service_of(change.config.data_dir)
    if service and service.state()["system"]:
        output.note(
            suggest(
                "The system service's limits are those of the old profile. As root, run: {}",
                "service install",
            )
        )


def _confirm(
    output: Output, change: ProfileChange, agree: bool, drop_car_rules: bool, asks: bool
) -> None:
    """Get the owner's word on the car's rules, which --agree does not give, and on the terms."""
    if change.ends_car_rules and asks and not drop_car_rules:
        output.note(_CAR_RULES_END)
        if not click.confirm("Remove the car's rules?", default=False, err=True):
            raise P2pfleetError("the car's rules stay.", "Nothing was changed.")
    elif not drop_car_rules:
        check_keeps_car_rules(change)
    if change.dropped and asks:
        output.note(f"These settings of yours do not fit and end: {', '.join(change.dropped)}")
    consent_to_change(output, change.config, agree)


def _restart(output: Output, home: Path) -> bool:
    if apply_projects(home, certain=True):
        output.note("The running node restarts with the new profile.")
        return True
    if ControlClient(home).alive():
        output.note("Warning: the running node keeps its old profile until you restart it.")
    return False
