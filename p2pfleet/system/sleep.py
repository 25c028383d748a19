"""Keep the machine from sleeping when it is left alone. The display may still turn off.

Every hold belongs to a thread or a pipe, so the system ends it if this process dies. Linux does
not use wakepy, which asks only some desktops' session buses, and never logind.
"""

import logging
import os
import selectors
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from p2pfleet.system.sysfs import text

log = logging.getLogger(__name__)

DELAY_S = 5.0
"""Shorter work takes no hold. No system's sleep timer is below a minute."""
ANSWER_S = 30.0
WHY = "A job is running"
SLEEP_STATES = Path("/sys/power/state")

problems: list[str] = []
"""Why a hold has failed in this process: one sentence, until a hold succeeds."""
_telling = threading.Lock()


@contextmanager
def staying_awake(tell: Callable[[str], object] = log.warning) -> Iterator[None]:
    """Keep the machine awake during the block. Never blocks, and never raises.

    Args:
        tell: Receives the first failure of this process, in another thread.
    """
    ended = threading.Event()

    def hold() -> None:
        if ended.wait(DELAY_S):
            return
        try:
            with _held():
                problems.clear()
                ended.wait()
        except OSError as error:
            with _telling:
                if not problems:
                    problems.append(
                        f"This machine cannot be kept awake ({error}). Work stops while it sleeps; "
                        "if it does so when idle, turn that off in its power settings."
                    )
                    tell(problems[0])

    with suppress(RuntimeError):  # no thread is left
        threading.Thread(target=hold, name="awake", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def inhibitor() -> list[str]:
    """Return Linux's command that prevents sleep while its argument runs; empty if needless."""
    if not text(SLEEP_STATES):  # a kernel that cannot sleep, as on many servers and boards
        return []
    # Not "idle", which would also keep some desktops from locking the screen.
    command = ["systemd-inhibit", "--what=sleep", "--mode=block", "--who=p2pfleet", f"--why={WHY}"]
    # GNOME has a timer of its own, and before systemd 257 logind ignores the user's own locks.
    gnome = "gnome-session-inhibit"
    if "GNOME" in os.environ.get("XDG_CURRENT_DESKTOP", "") and shutil.which(gnome):
        command += [gnome, "--app-id", "p2pfleet", "--reason", WHY, "--inhibit", "suspend"]
    return command


if sys.platform != "linux":

    @contextmanager
    def _held() -> Iterator[None]:
        from wakepy import ActivationError, keep

        try:
            with keep.running(on_fail="error"):
                yield
        except ActivationError as error:
            raise OSError("the system refuses it") from error

else:

    @contextmanager
    def _held() -> Iterator[None]:
        if not (command := inhibitor()):
            yield
            return
        # cat starts once the hold is taken, echoes to prove it, and ends with this process.
        # In a session of its own, it gets no Ctrl-C and nothing can ask for a password.
        pipe = subprocess.PIPE
        with subprocess.Popen(
            [*command, "cat"], 0, stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True
        ) as child:
            assert child.stdin and child.stdout and child.stderr  # noqa: PT018
            try:
                with suppress(BrokenPipeError):
                    child.stdin.write(b".")
                with selectors.DefaultSelector() as selector:
                    selector.register(child.stdout, selectors.EVENT_READ)
                    if not selector.select(ANSWER_S):
                        raise OSError(f"{command[0]} does not answer")
                if not child.stdout.read(1):
                    said = " ".join(child.stderr.read(300).decode(errors="replace").split())
                    raise OSError(f"{command[0]}: {said.rstrip('.') or 'it failed'}")
                yield
            finally:
                # Closing the pipe is not enough: a fork of this process may have it too.
                with suppress(OSError):
                    os.killpg(child.pid, signal.SIGKILL)
