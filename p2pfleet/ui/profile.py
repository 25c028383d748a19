"""Change a machine's profile from the dashboard, by the command that also records consent."""

import json
import subprocess
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.local.fork_server import PROGRAM
from p2pfleet.node.data_dir import folder_option

TIMEOUT_S: Final = 180.0


class ProfileRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The options of ``p2pfleet profile``. Without ``agree``, it only shows what would change."""

    profile: Literal["volunteer", "vehicle"]
    agree: bool = False
    drop_car_rules: bool = False


def run_profile(folder: Path, request: ProfileRequest) -> Any:
    """Return the command's document. Raises :class:`P2pfleetError` with the command's error."""
    options = ["--agree" if request.agree else "--dry-run", f"--data-dir={folder}", "--json"]
    options += ["--drop-car-rules"] if request.drop_car_rules else []
    try:
        done = subprocess.run(
            [*PROGRAM, "profile", request.profile, *options],
            stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT_S, check=False,
        )  # fmt: skip
        found = json.loads(done.stdout)
    except (OSError, subprocess.TimeoutExpired, ValueError) as error:
        raise P2pfleetError(
            "The change of profile did not finish.",
            f"Run: p2pfleet profile {request.profile}{folder_option(folder)}",
        ) from error
    if problem := found.get("error"):
        raise P2pfleetError(problem["message"], problem["advice"])
    return found
