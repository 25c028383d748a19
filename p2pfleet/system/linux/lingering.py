"""Turn systemd's lingering on for a user's service, and off again if p2pfleet turned it on.

Lingering starts the user's service manager at boot and keeps it after the last logout. It belongs
to the account, so it affects all of that user's services. If the manager starts while the home
folder is still locked, it finds none of them, and does not look again at the login.
"""

import os
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import platformdirs

from p2pfleet.system.files import user_id
from p2pfleet.system.linux.locked_home import login_lock
from p2pfleet.system.login import run_tool

_LOGINCTL: Final = ("loginctl", "--no-ask-password")
CHANGE: Final = (
    "systemd's lingering for your account, which runs all your user services without a login. "
    "Uninstalling turns it off again."
)


@dataclass(frozen=True)
class Lingering:
    """The facts that decide whether a user's service starts at boot or at login.

    Attributes:
        on: The account lingers already.
        lock: Why the service's files cannot be read before a login; empty if they can.
        wanted: The service should not depend on a login.
    """

    on: bool
    lock: str
    wanted: bool

    @classmethod
    def find(cls, needed: Iterable[Path], serves_others: bool) -> Lingering:
        """Look at this account. A desktop's login starts a volunteer, but a host must not wait."""
        return cls(_is_on(), login_lock(Path.home(), needed), serves_others or not _in_desktop())

    @property
    def at_boot(self) -> bool:
        """Whether the service is to start at boot."""
        return not self.lock and (self.on or self.wanted)

    @property
    def turns_on(self) -> bool:
        """Whether :meth:`apply` changes the account."""
        return self.at_boot and not self.on

    def apply(self) -> tuple[bool, str]:
        """Return whether the service now starts at boot, and what to tell the user.

        Raises:
            OSError: The record of the change cannot be written. Lingering is then unchanged.
        """
        if self.lock:
            then = (
                "Lingering is on, which keeps the node and your other user services from starting "
                "after a reboot. Turn it off: loginctl disable-linger"
                if self.on
                else "So the node runs only while you are logged in, and lingering stays off."
            )
            return False, f"Your home folder {self.lock}. {then}"
        if not self.turns_on:
            return self.on, "" if self.on else "The node runs while you are logged in."
        _record().touch()  # first, so that an interruption leaves no change without its record
        if problem := run_tool(*_LOGINCTL, "enable-linger"):
            _record().unlink()
            return False, (
                f"The node runs only while you are logged in ({problem}). To run it from boot: "
                f"sudo loginctl enable-linger {user_id()}"
            )
        return True, f"Turned on {CHANGE}"


def undo_lingering() -> str:
    """Turn lingering off if p2pfleet turned it on. Return what to tell the user, if anything."""
    ours, told = _record().exists(), ""
    if _is_on():
        if not ours:
            return (
                "Lingering stays on, because p2pfleet has no record of turning it on. "
                "If no other service needs it: loginctl disable-linger"
            )
        if problem := run_tool(*_LOGINCTL, "disable-linger"):
            told = (
                f"Lingering could not be turned off ({problem}). Run: "
                f"sudo loginctl disable-linger {user_id()}"
            )
        else:
            told = "Turned lingering off again. If another service needs it: loginctl enable-linger"
    _record().unlink(missing_ok=True)
    return told


def _record() -> Path:
    """Return a file beside the unit, since the data folder may be deleted before the service."""
    return platformdirs.user_config_path("systemd") / "user/p2pfleet.lingering"


def _is_on() -> bool:
    with suppress(OSError, subprocess.TimeoutExpired):
        command = [*_LOGINCTL, "show-user", str(user_id()), "--property=Linger"]
        done = subprocess.run(command, capture_output=True, timeout=30, check=False)
        return done.stdout.strip() == b"Linger=yes"
    return False


def _in_desktop() -> bool:
    """Whether this is a desktop's session. ``DISPLAY`` does not tell: ``ssh -X`` sets it too."""
    graphical = os.environ.get("XDG_SESSION_TYPE") in ("x11", "wayland")
    return graphical or bool(os.environ.get("XDG_CURRENT_DESKTOP"))
