"""Ask for a profile, and see that one that was asked for is never passed over."""

from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource

from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import NODE_FILE, load_config
from p2pfleet.core.errors import P2pfleetError, suggest
from p2pfleet.node.profiles import VEHICLE, ProfileChange, config_of, profile_of
from p2pfleet.node.project.folders import has_project

KINDS: Final = {
    "volunteer": "a desktop, laptop or server",
    "vehicle": "a computer in or beside a car",
    "publisher": "publishes jobs, and computes for nobody else",
    "bootstrap": "an entry point for other nodes",
    "host": "a project's server",
    "worker": "an unattended worker",
}
CAR_SETUP: Final = "telemetry setup"
_ANSWERS: Final = {
    "volunteer": ("1", "desktop", "laptop", "server", "volunteer"),
    "vehicle": ("2", "car", "vehicle"),
}


def ask_profile(output: Output) -> str:
    """Ask what the machine is."""
    for profile, answers in _ANSWERS.items():
        output.note(f"  {answers[0]}  {KINDS[profile]}")
    while True:
        answer = click.prompt("What is this machine?", default="1", err=True)
        for profile, answers in _ANSWERS.items():
            if answer.strip(" .)").lower() in answers:
                output.note("")
                return profile
        output.note("Answer 1 or 2.")


def profile_given() -> bool:
    """Whether the current command's ``--profile`` is the user's, and not its default."""
    source = click.get_current_context().get_parameter_source("profile")
    return source is ParameterSource.COMMANDLINE


def require_profile(home: Path, profile: str) -> None:
    """Refuse a ``--profile`` that a command would pass over, because ``home`` has another one."""
    if not (profile_given() and (home / NODE_FILE).exists()):
        return
    if (present := profile_of(config_of(home))) != profile:
        raise P2pfleetError(
            f"{home} is already set up, with the profile {present}.",
            suggest("Nothing was changed. To change the profile: {}", f"profile {profile}"),
        )


def change_lines(change: ProfileChange) -> list[str]:
    """Describe a change of profile, with the owner's settings that stay and go."""
    lines = [f"profile   {change.after}: {KINDS[change.after]} (was {change.before})"]
    lines += [f"kept      {', '.join(change.kept)}"] if change.kept else []
    return lines + ([f"dropped   {', '.join(change.dropped)}"] if change.dropped else [])


def car_lacks_data(home: Path) -> bool:
    """Whether ``home`` is a car that cannot compute, because no source has a value for a rule."""
    try:
        if profile_of(load_config(None, data_dir=home)) != VEHICLE:
            return False
        from p2pfleet.node.telemetry_setup import read_sources, unheard  # slow to import

        return bool(unheard(load_config(None, data_dir=home, read_sections=read_sources)))
    except P2pfleetError:  # it has no project, or a file has a mistake, which the start reports
        return False


def finish_car(output: Output, home: Path, asks: bool, is_new: bool = False) -> None:
    """Connect a car that ``is_new`` or lacks data, or without ``asks`` name the command for it."""
    lacks_data = car_lacks_data(home)
    if asks and (lacks_data or (is_new and has_project(home))):
        from p2pfleet.cli.node.car_setup import set_up_car

        set_up_car(output, home)
    elif lacks_data:
        output.note(
            suggest("The node stays paused until it has the car's data: {}", "telemetry setup")
        )
