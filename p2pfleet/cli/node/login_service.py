"""The ``service`` commands on Windows and macOS, where a login item starts the supervisor."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import platformdirs

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.node import supervisor
from p2pfleet.cli.node.agreement import settle_agreement
from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.node.data_dir import folder_option, make_folder
from p2pfleet.system import local_network
from p2pfleet.system.login import LoginItem, login_item

START_S = 10.0


class LoginService:
    """This user's service. ``home`` holds its log and the name of its data folder."""

    def __init__(self, item: LoginItem, home: Path) -> None:
        self._item, self._home, self._log = item, home, home / supervisor.LOG
        self._about = {"file": str(item.file), "system": False}

    def install(self, output: Output, config: NodeConfig, only_print: bool, agree: bool) -> None:
        """Register the service for the node of ``config``, and start or restart it."""
        item, home, folder = self._item, self._home, config.data_dir.absolute()
        text = item.definition(Path(sys.executable), ["-P", "-m", supervisor.__name__, str(home)])
        document = {**self._about, "data_dir": str(folder), "unit": text}
        if only_print:
            output.result({**document, "installed": False}, text.splitlines())
            return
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
        settle_agreement(output, config, agree)
        make_folder(home)
        with os_errors_explained(home):
            self._stop()
            item.register(text)
            replace_file(home / supervisor.TARGET, os.fsencode(folder))
        problem = item.start()
        if not problem and not self._becomes(running=True, within_s=START_S):
            problem = f"it is not running after {START_S:g} s; see {self._log}"
        if problem:
            output.note(f"The service has not started ({problem}). It starts at your next login.")
        if local_network.is_restricted():
            output.note(
                "If macOS asks whether Python may find devices on local networks, allow it: the "
                "service needs that for peers and sensors on your LAN. "
                f"The switch is in {local_network.SETTING}."
            )
        output.result(
            {**document, "installed": True, "at_boot": False, "running": not problem},
            [
                f"service   {item.name}; it runs while you are logged in",
                f"status    p2pfleet status{folder_option(folder)}",
                f"log       {self._log}",
                "remove    p2pfleet service uninstall",
            ],
        )

    def uninstall(self, output: Output) -> None:
        """Stop the node and remove the service with its log."""
        item = self._item
        installed = item.registered() or supervisor.target(self._home) is not None
        with os_errors_explained(self._home):
            self._stop()
            item.remove()
            for name in (supervisor.LOG, f"{supervisor.LOG}.1"):
                (self._home / name).unlink(missing_ok=True)
            if self._home.is_dir() and not any(self._home.iterdir()):
                self._home.rmdir()
        output.result(
            {**self._about, "removed": installed},
            [f"removed the service {item.name}" if installed else "no service is installed"],
        )

    def state(self) -> dict[str, object]:
        """Return the fields of ``service status``."""
        folder = supervisor.target(self._home)
        return {
            **self._about,
            "installed": folder is not None and self._item.registered(),
            "running": supervisor.supervising(self._home),
            "log": str(self._log),
        }

    def _stop(self) -> None:
        (self._home / supervisor.TARGET).unlink(missing_ok=True)
        if not self._becomes(running=False, within_s=supervisor.STOP_S + 10):
            raise P2pfleetError(
                f"The service did not stop within {supervisor.STOP_S + 10:g} s.",
                "Log out and in again, then repeat the command.",
            )

    def _becomes(self, *, running: bool, within_s: float) -> bool:
        until = time.monotonic() + within_s
        while supervisor.supervising(self._home) != running:
            if time.monotonic() > until:
                return False
            time.sleep(supervisor.POLL_S / 2)
        return True


def login_service(system: bool | None) -> LoginService | None:
    """Return this user's service; ``None`` on Linux. Elsewhere ``--system`` is refused."""
    home = platformdirs.user_state_path("p2pfleet-service", appauthor=False)
    item = login_item(home)
    if item is not None and system:
        raise usage_error(
            "--system needs Linux with systemd.", "Omit it: the node then starts when you log in."
        )
    return None if item is None else LoginService(item, home)
