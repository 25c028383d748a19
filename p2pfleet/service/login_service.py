"""The service without systemd, as on Windows and macOS: a login item starts the supervisor."""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import platformdirs

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.installation.layout import stable_python
from p2pfleet.node.data_dir import folder_option, make_folder
from p2pfleet.service import supervisor
from p2pfleet.service.dialogue import Dialogue
from p2pfleet.system import files, local_network
from p2pfleet.system.login import AutostartEntry, LoginItem, login_item

START_S = 10.0
ENTRY_POINT = "p2pfleet.cli.node.supervisor"
"""Users' installed login items name this module, so it cannot move."""


class LoginService:
    """This user's service. ``home`` holds its log and the name of its data folder."""

    def __init__(self, item: LoginItem, home: Path) -> None:
        self._item, self._home, self._log = item, home, home / supervisor.LOG
        self.name = f"the service {item.name}"
        self._about = {"file": str(item.file), "system": False}

    def install(
        self, config: NodeConfig, only_print: bool, dialogue: Dialogue
    ) -> tuple[dict[str, Any], list[str]]:
        """Register and start the service, and return the result for ``--json`` and a terminal."""
        item, home, folder = self._item, self._home, config.data_dir.absolute()
        text = item.definition(stable_python(), _arguments(home))
        document = {**self._about, "data_dir": str(folder), "unit": text}
        if only_print:
            return {**document, "installed": False}, text.splitlines()
        if (other := supervisor.target(home)) not in (None, folder):
            raise usage_error(
                f"The service runs the node of another data folder, {other}.",
                "Remove it first: p2pfleet service uninstall",
            )
        if ControlClient(folder).alive() and not supervisor.supervising(home):
            raise usage_error(
                f"A node is already running in {folder}.",
                "Stop it with Ctrl-C, then run this command again.",
            )
        dialogue.settle_agreement(config)
        make_folder(home)
        with os_errors_explained(home):
            self.stop()
            item.register(text)
            replace_file(home / supervisor.TARGET, os.fsencode(folder))
        if problem := self._start():
            dialogue.note(f"The service has not started ({problem}). It starts at your next login.")
        if local_network.is_restricted():
            dialogue.note(
                "If macOS asks whether Python may find devices on local networks, allow it: the "
                "service needs that for peers and sensors on your LAN. "
                f"The switch is in {local_network.SETTING}."
            )
        return (
            {**document, "installed": True, "at_boot": False, "running": not problem},
            [
                f"service   {item.name}; it runs while you are logged in",
                f"status    p2pfleet status{folder_option(folder)}",
                f"log       {self._log}",
                "remove    p2pfleet service uninstall",
            ],
        )

    def remove(self, note: Callable[[str], None]) -> bool:
        """Stop the node and remove the service with its log. Return whether there was one."""
        item = self._item
        installed = item.registered() or supervisor.target(self._home) is not None
        with os_errors_explained(self._home):
            self.stop()
            item.remove()
            for name in (supervisor.TARGET, supervisor.LOG, f"{supervisor.LOG}.1"):
                (self._home / name).unlink(missing_ok=True)
            if self._home.is_dir() and not any(self._home.iterdir()):
                self._home.rmdir()
        return installed

    def state(self) -> dict[str, Any]:
        """Return the fields of ``service status``."""
        folder = supervisor.target(self._home)
        installed = folder is not None and self._item.registered()
        python = self._item.python() if installed else None
        return {
            **self._about,
            "installed": installed,
            "running": self.running(),
            "log": str(self._log),
            "data_dir": str(folder) if installed else None,
            "python": python and str(python),
        }

    def running(self) -> bool:
        """Whether the supervisor runs."""
        return supervisor.supervising(self._home)

    def start(self) -> None:
        """Start the supervisor, unless it runs. The node is ready some seconds later."""
        with os_errors_explained(self._home):
            supervisor.restore_target(self._home)
        if not self.running() and (problem := self._start()):
            raise P2pfleetError(
                f"The service has not started ({problem}).", "It starts at your next login."
            )

    def stop(self) -> None:
        """Stop the node and the supervisor, until :meth:`start` or the next login."""
        home = self._home
        # A supervisor ends with a node that was asked to stop, and then no file need change.
        if self.running() and (folder := supervisor.target(home)):
            with suppress(P2pfleetError):
                ControlClient(folder, 2.0).call("stop")
                self._becomes(running=False, within_s=START_S)
        with os_errors_explained(home):
            try:
                if self.running():
                    with suppress(FileNotFoundError):
                        files.replace(home / supervisor.TARGET, home / supervisor.STOPPING)
                if not self._becomes(running=False, within_s=supervisor.STOP_S + 10):
                    raise P2pfleetError(
                        f"The service did not stop within {supervisor.STOP_S + 10:g} s.",
                        "Log out and in again, then repeat the command.",
                    )
            finally:
                supervisor.restore_target(home)

    def _start(self) -> str:
        problem = self._item.start()
        if not problem and not self._becomes(running=True, within_s=START_S):
            problem = f"it is not running after {START_S:g} s; see {self._log}"
        return problem

    def _becomes(self, *, running: bool, within_s: float) -> bool:
        until = time.monotonic() + within_s
        while self.running() != running:
            if time.monotonic() > until:
                return False
            time.sleep(supervisor.POLL_S / 2)
        return True


def _arguments(home: Path) -> list[str]:
    return ["-P", "-m", ENTRY_POINT, str(home)]


def login_service(system: bool | None, autostart: bool = False) -> LoginService | None:
    """Return this user's service; ``None`` if it is a systemd unit. Only that can be ``--system``.

    On Linux it is an autostart entry if the user has one, or with ``autostart``.
    """
    home = platformdirs.user_state_path("p2pfleet-service", appauthor=False)
    item = login_item(home)
    if item is not None and system:
        raise usage_error(
            "--system needs Linux with systemd.", "Omit it: the node then starts when you log in."
        )
    if item is None and not system:
        entry = AutostartEntry(_arguments(home))
        item = entry if autostart or entry.registered() or supervisor.supervising(home) else None
    return None if item is None else LoginService(item, home)
