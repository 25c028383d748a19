"""Keep a node running for the service where there is no systemd to do so.

Task Scheduler does not restart a program that exits with an error, keeps no output, and stops a
program only by killing it. launchd cannot tell a crash from a wrong configuration, and never trims
a log. So both start the supervisor, with the service's folder as its argument.

It runs the node of the data folder that ``TARGET`` names, until that file is gone.
"""

import logging
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.installation.layout import stable_python
from p2pfleet.node.logs import LogFile
from p2pfleet.system import files, processes
from p2pfleet.system.login import NO_WINDOW, console_python

TARGET: Final = "data-folder.txt"
STOPPING: Final = "data-folder.stopping"
"""The name of ``TARGET`` while ``service stop`` waits for the supervisor."""
LOG: Final = "service.log"
POLL_S, RESTART_S, STOP_S = 0.5, 10.0, 30.0
_FINAL = (ExitCode.OK, ExitCode.USAGE, ExitCode.DAMAGED)
"""The node was stopped, or would fail in the same way again."""

log = logging.getLogger("p2pfleet.service")


def target(home: Path) -> Path | None:
    """Return the data folder that the service in ``home`` is to run; ``None`` if there is none."""
    for name in (TARGET, STOPPING):
        with suppress(FileNotFoundError):
            return Path(os.fsdecode((home / name).read_bytes()))
    return None


def restore_target(home: Path) -> None:
    """Undo the renaming by ``service stop``, which may have been killed meanwhile."""
    with suppress(FileNotFoundError):
        files.replace(home / STOPPING, home / TARGET)


def supervising(home: Path) -> bool:
    """Return whether a supervisor runs for the service in ``home``."""
    try:
        with files.locked(home, wait=False):
            return False
    except FileNotFoundError:
        return False
    except BlockingIOError:
        return True


class Supervisor:
    """Runs ``command`` for the service in ``home``, whose data folder is ``folder``."""

    def __init__(self, home: Path, folder: Path, command: Sequence[str]) -> None:
        self._home, self._folder, self._command = home, folder, command
        self.signalled = False

    def run(self) -> None:
        """Start the node again after each failure that may pass, until the service ends."""
        while self._wanted():
            code = self._run_once()
            if code in _FINAL or not self._wanted():
                log.info("the node ended with exit code %d, and is not restarted", code)
                return
            log.info("the node ended with exit code %d; restarting in %g s", code, RESTART_S)
            until = time.monotonic() + RESTART_S
            while self._wanted() and time.monotonic() < until:
                time.sleep(POLL_S)

    def _wanted(self) -> bool:
        return not self.signalled and os.path.exists(self._home / TARGET)

    def _run_once(self) -> int:
        with subprocess.Popen(
            self._command, env=os.environ | {"PYTHONIOENCODING": "utf-8:backslashreplace"},
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            **NO_WINDOW,
        ) as node:  # fmt: skip
            processes.end_with_parent(node.pid)
            # The thread owns the pipe, which a child of the node may hold open for longer.
            lines, node.stdout = node.stdout, None
            copying = threading.Thread(target=_copy_to_log, args=(lines,), daemon=True)
            copying.start()
            while node.poll() is None and self._wanted():
                time.sleep(POLL_S)
            self._stop(node)
        copying.join(2.0)
        return node.returncode

    def _stop(self, node: subprocess.Popen[bytes]) -> None:
        """Ask the node to release its units and stop; kill it after ``STOP_S``."""
        until = time.monotonic() + STOP_S
        while node.poll() is None:
            with suppress(P2pfleetError):  # it may not listen yet, or no longer
                ControlClient(self._folder, 2.0).call("stop")
            with suppress(subprocess.TimeoutExpired):
                node.wait(2 * POLL_S)
            if time.monotonic() > until:
                node.kill()


def _copy_to_log(lines: Iterator[bytes]) -> None:
    for line in lines:
        log.info("%s", line.decode(errors="replace").rstrip())


def main(home: Path) -> None:
    """Supervise the service in ``home``, unless another process does."""
    with ExitStack() as stack:
        for _ in range(20):  # 'service status' takes the lock for a moment
            with suppress(BlockingIOError, FileNotFoundError):
                stack.enter_context(files.locked(home, wait=False))
                break
            time.sleep(POLL_S / 5)
        else:
            return
        restore_target(home)
        if (folder := target(home)) is None:
            return
        log.addHandler(LogFile(home / LOG))
        log.setLevel(logging.INFO)
        log.info("%s starting the node in %s", time.strftime("%Y-%m-%d %H:%M:%S"), folder)
        python = console_python(stable_python())
        command = [str(python), "-P", "-m", "p2pfleet.cli.main", "run", f"--data-dir={folder}"]
        supervisor = Supervisor(home, folder, command)
        signal.signal(signal.SIGTERM, lambda *_: setattr(supervisor, "signalled", True))
        try:
            supervisor.run()
        except OSError as error:
            log.info("the node cannot be started: %s", error)
