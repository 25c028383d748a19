"""Repeat a set-up command that was declined or interrupted after it wrote ``node.toml``."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pfleet.cli.node.profiles.choice import profile_given
from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.node.data_dir import PROFILES
from p2pfleet.node.profiles import change_profile, config_of, profile_of
from p2pfleet.node.project.joining.agreement import may_start

_HEADING = re.compile(rf"# Profile: ({'|'.join(PROFILES)})\.")


def is_unused(folder: Path) -> bool:
    """Whether ``folder`` has a configuration made from a profile, and no node has run there."""
    return _is_from_profile(folder) and not (folder / "node.sqlite").exists()


def awaits_consent(folder: Path) -> bool:
    """Whether ``folder`` is unused, and its set-up ended without the volunteer's consent."""
    return is_unused(folder) and not may_start(config_of(folder))


def resume_setup(
    output: Output, folder: Path, profile: str, settings: Mapping[str, Any] | None = None
) -> str:
    """Apply a repeated command's options to an unused folder, and return the folder's profile.

    Edits of ``node.toml`` are kept. Only an explicit ``--profile`` changes the profile.
    """
    from p2pfleet.config.editing import set_keys

    # No node has run here, so there is no car whose rules have been relied on.
    if profile_given() and (copy := change_profile(folder, profile, drop_car_rules=True)):
        output.note(f"The profile is now {profile}; the previous configuration is in {copy}.")
    if settings:
        set_keys(folder, settings)
    return profile_of(config_of(folder))


def _is_from_profile(folder: Path) -> bool:
    try:
        with (folder / NODE_FILE).open(encoding="utf-8", errors="replace") as file:
            return _HEADING.search(file.read(2**16)) is not None
    except OSError:
        return False
