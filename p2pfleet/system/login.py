"""Start a program when the user logs in: a scheduled task, a launchd agent, or an autostart entry.

None needs an administrator. The tools' messages are localised, so only exit codes are used.
"""

import os
import plistlib
import re
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Protocol
from xml.sax.saxutils import escape, unescape

import platformdirs

from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.system.desktop.entry import check_printable, entry_program, entry_text
from p2pfleet.system.files import user_id
from p2pfleet.system.local_network import responsible_apps
from p2pfleet.system.processes import DETACHED, lower_priority

NO_WINDOW: Final[dict[str, Any]] = DETACHED if sys.platform == "win32" else {}
"""Arguments of ``Popen`` for a login item's child. On macOS it stays in the item's process group,
which launchd kills if the item dies."""

_TIMEOUT_S = 120
# Left out, the settings would stop the task on battery power, at the end of idleness, and after
# 72 hours. RestartOnFailure covers only a failure to start. A second instance exits by itself.
_TASK: Final = """\
<?xml version="1.0" encoding="UTF-16"?>
<Task version="1.3" xmlns="http://schemas.microsoft.com/windows/2004/02/mit/task">
  <RegistrationInfo>
    <Description>Runs a p2pfleet node. To remove it: p2pfleet service uninstall</Description>
  </RegistrationInfo>
  <Triggers>
    <LogonTrigger>
      <Enabled>true</Enabled>
      <UserId>{user}</UserId>
    </LogonTrigger>
  </Triggers>
  <Principals>
    <Principal id="Owner">
      <UserId>{user}</UserId>
      <LogonType>InteractiveToken</LogonType>
      <RunLevel>LeastPrivilege</RunLevel>
    </Principal>
  </Principals>
  <Settings>
    <MultipleInstancesPolicy>Parallel</MultipleInstancesPolicy>
    <DisallowStartIfOnBatteries>false</DisallowStartIfOnBatteries>
    <StopIfGoingOnBatteries>false</StopIfGoingOnBatteries>
    <IdleSettings>
      <StopOnIdleEnd>false</StopOnIdleEnd>
    </IdleSettings>
    <ExecutionTimeLimit>PT0S</ExecutionTimeLimit>
    <Priority>7</Priority>
    <RestartOnFailure>
      <Interval>PT1M</Interval>
      <Count>10</Count>
    </RestartOnFailure>
  </Settings>
  <Actions Context="Owner">
    <Exec>
      <Command>"{program}"</Command>
      <Arguments>{arguments}</Arguments>
    </Exec>
  </Actions>
</Task>
"""


class LoginItem(Protocol):
    """This user's entry among the programs that start at login. Methods raise P2pfleetError."""

    name: str
    """What the system's own tools call it."""
    file: Path
    """Where its definition is kept."""

    def definition(self, python: Path, arguments: Sequence[str]) -> str:
        """Return the definition that runs ``python`` with ``arguments`` and without a window."""

    def register(self, definition: str) -> None:
        """Store a definition, in place of an earlier one."""

    def registered(self) -> bool:
        """Return whether the system has it."""

    def python(self) -> Path | None:
        """Return the interpreter of a registered item; ``None`` if its file names none."""

    def start(self) -> str:
        """Start it now. Return why that failed; empty on success."""

    def remove(self) -> None:
        """Remove it, if it exists."""


class ScheduledTask:
    """A :class:`LoginItem` in Task Scheduler, for the account whose SID is ``user``."""

    def __init__(self, folder: Path, user: str, user_name: str, schtasks: str) -> None:
        self.name = f"p2pfleet for {user_name}"  # all users share one list of tasks
        self.file = folder / "task.xml"
        self._user, self._schtasks = user, schtasks

    def definition(self, python: Path, arguments: Sequence[str]) -> str:
        program = str(python.with_name("pythonw.exe"))
        if not Path(program).exists():
            raise usage_error(
                f"{program} is missing, and without it the node would open a console window.",
                "Install p2pfleet again, with a Python from python.org.",
            )
        variables = {name.upper() for name in os.environ}
        for text in (program, *arguments):
            check_printable(text)
            expanded = variables.intersection(text.upper().split("%")[1:-1])
            if expanded or re.search(r"\$\(Arg\d+\)", text):
                raise usage_error(
                    f"Task Scheduler would take a part of {text} for a variable.",
                    "Use a folder without % and $ in its name.",
                )
        line = subprocess.list2cmdline(arguments)
        return _TASK.format(user=self._user, program=escape(program), arguments=escape(line))

    def register(self, definition: str) -> None:
        self.file.write_text(definition, encoding="utf-16")
        self._change("/Create", "/XML", str(self.file))

    def registered(self) -> bool:
        return self.file.exists() and not run_tool(self._schtasks, "/Query", "/TN", self.name)

    def python(self) -> Path | None:
        found = re.search('<Command>"(.+)"<', self.file.read_bytes().decode("utf-16", "replace"))
        return Path(unescape(found[1])).with_name("python.exe") if found else None

    def start(self) -> str:
        return run_tool(self._schtasks, "/Run", "/TN", self.name)

    def remove(self) -> None:
        try:
            self._change("/Delete")
        except P2pfleetError:
            if not run_tool(self._schtasks, "/Query", "/TN", self.name):
                raise
        self.file.unlink(missing_ok=True)

    def _change(self, verb: str, *more: str) -> None:
        if problem := run_tool(self._schtasks, verb, "/TN", self.name, *more, "/F"):
            raise P2pfleetError(
                f"'schtasks {verb}' failed for the task '{self.name}': {problem}.",
                suggest(
                    "If an administrator's terminal made the task, run 'p2pfleet service "
                    "uninstall' in one. If your organisation forbids tasks, use '{}'.",
                    "run",
                ),
            )


class LaunchAgent:
    """A :class:`LoginItem` of launchd, in the desktop session of the user ``uid``."""

    name = "p2pfleet.node"

    def __init__(self, folder: Path, uid: int, launchctl: str = "/bin/launchctl") -> None:
        self.file = folder / f"{self.name}.plist"
        self._domain, self._launchctl = f"gui/{uid}", launchctl

    def definition(self, python: Path, arguments: Sequence[str]) -> str:
        command = [str(python), *arguments]
        for text in command:
            check_printable(text)
        agent = {
            "Label": self.name,
            "ProgramArguments": command,
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ExitTimeOut": 40,
            # launchd throttles the CPU and I/O of every other type, and of an agent without one.
            "ProcessType": "Interactive",
            "Nice": 10,
            "Umask": 0o077,
            "SoftResourceLimits": {"NumberOfFiles": 4096},
        }
        if apps := responsible_apps():  # whose Local Network permission the agent uses
            agent["AssociatedBundleIdentifiers"] = apps
        if variables := shell_settings():
            agent["EnvironmentVariables"] = variables
        return plistlib.dumps(agent).decode()

    def register(self, definition: str) -> None:
        self.remove()  # launchd reads the file only when it loads the agent
        self.file.parent.mkdir(parents=True, exist_ok=True)
        # launchd refuses a file that others may write, and it may hold the password of a proxy.
        self.file.touch(0o600)
        self.file.write_text(definition, encoding="utf-8")

    def registered(self) -> bool:
        return self.file.exists()

    def python(self) -> Path | None:
        text = self.file.read_text("utf-8", "replace")
        found = re.search(r"ProgramArguments</key>\s*<array>\s*<string>([^<]+)", text)
        return Path(unescape(found[1])) if found else None

    def start(self) -> str:
        target = f"{self._domain}/{self.name}"
        run_tool(self._launchctl, "enable", target)
        problem = run_tool(self._launchctl, "bootstrap", self._domain, str(self.file))
        # An agent that has ended is still loaded, and cannot be loaded again.
        return problem if problem and run_tool(self._launchctl, "kickstart", target) else ""

    def remove(self) -> None:
        run_tool(self._launchctl, "bootout", f"{self._domain}/{self.name}")  # fails if not loaded
        self.file.unlink(missing_ok=True)


class AutostartEntry:
    """A :class:`LoginItem` of a Linux desktop, for a user who has no systemd manager.

    No manager can be asked to start it, so :meth:`start` runs its Python with ``arguments``.
    """

    name = "p2pfleet-node.desktop"

    def __init__(self, arguments: Sequence[str]) -> None:
        self.file = platformdirs.user_config_path("autostart") / self.name
        self._arguments = arguments

    def definition(self, python: Path, arguments: Sequence[str]) -> str:
        command = [str(python), *arguments]
        for text in command:
            check_printable(text)
        return entry_text(command, Name="p2pfleet node")

    def register(self, definition: str) -> None:
        self.file.parent.mkdir(parents=True, exist_ok=True)
        self.file.write_text(definition, encoding="utf-8")

    def registered(self) -> bool:
        return os.path.exists(self.file)

    def python(self) -> Path | None:
        program = entry_program(self.file.read_text("utf-8", "replace"))
        return Path(program) if program else None

    def start(self) -> str:
        if (python := self.python()) is None:
            return f"{self.file} names no program"
        try:
            lower_priority(start_detached([str(python), *self._arguments]).pid, 10)
        except OSError as error:
            return str(error)
        return ""

    def remove(self) -> None:
        self.file.unlink(missing_ok=True)


def shell_settings() -> dict[str, str]:
    """Return the shell's variables that a node needs, and that a service would not inherit."""
    found = {}
    for name, value in sorted(os.environ.items()):
        if value and re.fullmatch("(?i)(https?|all|no)_proxy|SSL_CERT_DIR", name):
            found[name] = " ".join(value.split())
        elif value and name in ("CHROMIUM", "SSL_CERT_FILE"):
            found[name] = str(Path(shutil.which(value) or value).absolute())
    for value in found.values():
        check_printable(value)
    return found


def console_python(python: Path) -> Path:
    """Return python.exe for pythonw.exe. It gets a hidden console, which its children inherit."""
    return python.with_name(python.name.replace("pythonw", "python"))


def start_detached(command: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
    """Start a program that outlives this process and its terminal. Raises :class:`OSError`."""
    options = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL) | options
    child = subprocess.Popen(command, cwd=Path(sys.executable).anchor, **options, **DETACHED)
    threading.Thread(target=child.wait, daemon=True).start()  # or it would remain as a zombie
    return child


def login_item(folder: Path) -> LoginItem | None:
    """Return this user's item, which may keep a file in ``folder``; ``None`` on Linux."""
    item: LoginItem | None = None
    if sys.platform == "win32":
        import win32api

        schtasks = str(Path(win32api.GetSystemDirectory(), "schtasks.exe"))
        item = ScheduledTask(folder, user_id(), win32api.GetUserName(), schtasks)
    elif sys.platform == "darwin":
        if os.geteuid() == 0:
            raise usage_error(
                "On macOS the service belongs to a user, and does not run as root.",
                "Run the command without sudo.",
            )
        item = LaunchAgent(Path.home() / "Library" / "LaunchAgents", os.getuid())
    return item


def has_group(name: str) -> bool:
    """Return whether a Unix group exists."""
    if sys.platform != "win32":
        import grp

        with suppress(KeyError):
            return bool(grp.getgrnam(name))
    return False


def run_tool(*command: str) -> str:
    """Run a system tool, and return why it failed; empty on success."""
    try:
        # With a pipe, Windows would wait past the timeout for every process that inherited it.
        with tempfile.TemporaryFile() as errors:
            done = subprocess.run(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=errors,
                timeout=_TIMEOUT_S, check=False,
            )  # fmt: skip
            errors.seek(0)
            said = errors.read().decode("oem" if sys.platform == "win32" else "utf-8", "replace")
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    if done.returncode == 0:
        return ""
    return " ".join(said.split()).rstrip(".")[:300] or f"exit code {done.returncode}"
