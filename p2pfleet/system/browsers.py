"""Find Edge, Chrome or Chromium, and start it with a private command channel.

The channel is a pair of pipes (``--remote-debugging-pipe``). No other process can connect to it,
and the browser exits when it closes, so the browser ends with this process, however that ends.
"""

import errno
import hashlib
import logging
import os
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from p2pfleet.system.linux.snaps import snap_folder, snap_name
from p2pfleet.system.processes import library_path, lower_priority

log = logging.getLogger(__name__)

NOBODY: Final = 65534
_VULKAN_FLAGS: Final = (
    "--enable-gpu", "--enable-features=Vulkan", "--use-angle=vulkan", "--disable-vulkan-surface",
)  # fmt: skip
# A laptop's browser takes the integrated GPU. On Windows it also ignores a page's preference.
# The value "force-high-performance" would leave some machines without any adapter.
_FAST_GPU_FLAGS: Final = (
    "--force-high-performance-gpu", "--use-webgpu-power-preference=default-high-performance",
)  # fmt: skip

SHELL_PLATFORM: str | None = None
"""Google's name for this system, if the node downloads chrome-headless-shell on it."""

if sys.platform == "linux":
    BROWSERS = "Chromium or Chrome"
    INSTALL_ADVICE = "Install one (on Debian: apt-get install chromium), or name it in CHROMIUM."
    START_ADVICE = "Its sandbox needs user namespaces, or on Debian the package chromium-sandbox."
elif sys.platform == "darwin":
    # macOS would count the owner's browser as open, and give its links and Dock icon to the node.
    SHELL_PLATFORM = "mac-arm64" if platform.machine() == "arm64" else "mac-x64"
    BROWSERS = "chrome-headless-shell"
    INSTALL_ADVICE = (
        "The environment variable CHROMIUM can name a copy that you keep up to date; without it, "
        "the node downloads one."
    )
    START_ADVICE = "It needs a macOS that the current Chrome supports, and a user other than root."
else:
    BROWSERS = "Edge or Chrome"
    INSTALL_ADVICE = "Install one, or put its program's path in the environment variable CHROMIUM."
    START_ADVICE = "Update it, and check that no policy forbids headless mode or remote debugging."


class Browser(NamedTuple):
    """A started browser. The caller closes the three pipes.

    Attributes:
        commands: Takes DevTools messages, each ending in a zero byte.
        replies: Gives the browser's messages in the same form.
        errors: Its standard error.
        kill: Ends it and its helper processes at once.
    """

    process: subprocess.Popen[bytes]
    commands: IO[bytes]
    replies: IO[bytes]
    errors: IO[bytes]
    kill: Callable[[], None]


def shell_platform() -> str | None:
    """Return ``SHELL_PLATFORM``, unless ``CHROMIUM`` names the browser."""
    return None if os.environ.get("CHROMIUM") else SHELL_PLATFORM


def browser_name() -> str:
    """Name the program that the node starts, for a sentence."""
    fetched = "chrome-headless-shell (100 MB from Google for each update)"
    return fetched if shell_platform() else os.environ.get("CHROMIUM") or BROWSERS


def find_browser() -> str | None:
    """Return the program that ``CHROMIUM`` names, or else, except on macOS, an installed one.

    A snap comes last, since not every service can start it.
    """
    named = os.environ.get("CHROMIUM")
    found = filter(None, map(shutil.which, [named] if named else _places()))
    return min(found, key=lambda one: snap_name(one) is not None, default=None)


def _places() -> list[str]:
    if sys.platform == "win32":
        roots = map(os.environ.get, ("PROGRAMFILES(X86)", "PROGRAMFILES", "LOCALAPPDATA"))
        folders = [Path(root) for root in roots if root]
        programs = {"Microsoft/Edge": "msedge", "Google/Chrome": "chrome", "Chromium": "chrome"}
        return [
            str(folder / maker / "Application" / f"{name}.exe")
            for maker, name in programs.items()
            for folder in folders
        ]
    elif sys.platform == "darwin":
        return []
    else:
        names = "chromium", "chromium-browser", "google-chrome", "google-chrome-stable"
        return [*names, "/snap/bin/chromium"]  # a service's PATH may lack that folder


def installation(program: str) -> object:
    """Return a value that changes when the browser is updated.

    On Windows an update adds a folder for its version, and replaces the program only later.
    """
    path = Path(program).resolve()
    with suppress(OSError):
        found, versions = path.stat(), sorted(path.parent.glob("[0-9]*.*.*.*"))
        return path, found.st_ino, found.st_size, found.st_mtime_ns, versions
    return None


def gpu_flags() -> Sequence[str]:
    """Return the flags that give a browser without a window this machine's fastest GPU."""
    if sys.platform == "linux":
        # Without a device, the flags for Vulkan would leave WebGPU without a software adapter.
        return ["--enable-unsafe-webgpu", *_FAST_GPU_FLAGS, *(_VULKAN_FLAGS if _devices() else ())]
    else:
        # WebGPU is on by default, except for known faulty drivers.
        return ["--enable-gpu", *_FAST_GPU_FLAGS]


def _devices() -> list[Path]:
    return [*Path("/dev/dri").glob("renderD*"), *Path("/dev").glob("nvidiactl")]


def closed_device() -> str:
    """Return a clause on a GPU's device that this process may not open, with the remedy."""
    for device in _devices():
        try:
            os.close(os.open(device, os.O_RDWR))
        except OSError as error:
            if error.errno == errno.EPERM:  # a cgroup's rule; the file's mode gives EACCES
                return f"the service may not open {device}: run 'p2pfleet service install' again"
            if error.errno == errno.EACCES:
                return f"this user may not open {device}: join the group that owns it"
    return ""


@contextmanager
def profile(wanted: Path, program: str | None = None) -> Iterator[tuple[Path, dict[str, Any]]]:
    """Yield the profile's folder, and the ``user`` for :func:`start_browser`. Raises OSError.

    The browser's sandbox does not work for root, whose browser therefore runs as ``nobody`` with a
    temporary profile. A snap gets one in its own folder.
    """
    if sys.platform != "win32" and os.geteuid() == 0:
        with tempfile.TemporaryDirectory(
            prefix="p2pfleet-browser-", dir="/tmp", ignore_cleanup_errors=True
        ) as folder:
            os.chown(folder, NOBODY, NOBODY)
            names = {"PATH": os.environ.get("PATH", os.defpath), "HOME": folder} | library_path()
            groups = sorted({device.stat().st_gid for device in _devices()} - {0})
            user = {"user": NOBODY, "group": NOBODY, "extra_groups": groups, "env": names}
            yield Path(folder), user
        return
    place = wanted.absolute()
    if snap := snap_name(program):
        place = snap_folder(snap) / f"p2pfleet-{hashlib.sha256(bytes(place)).hexdigest()[:12]}"
    place.mkdir(0o700, parents=True, exist_ok=True)
    # A killed browser leaves its lock, which holds for ever once the machine has another name.
    (place / "SingletonLock").unlink(missing_ok=True)
    try:
        yield place, {}
    finally:
        if snap:
            shutil.rmtree(place, ignore_errors=True)


def start_browser(program: str, arguments: Sequence[str], user: dict[str, Any]) -> Browser:
    """Start a browser at the lowest priority, out of Ctrl-C's reach. Raises OSError."""
    with ExitStack() as theirs, ExitStack() as ours:

        def pipe() -> tuple[IO[bytes], IO[bytes]]:
            reading, writing = os.pipe()
            return os.fdopen(reading, "rb", 0), os.fdopen(writing, "wb", 0)

        (reads, commands), (replies, writes), (errors, logs) = pipe(), pipe(), pipe()
        for stack, files in ((theirs, (reads, writes, logs)), (ours, (commands, replies, errors))):
            for file in files:
                stack.enter_context(file)
        command = [program, "--remote-debugging-pipe", *arguments]
        process, kill = _start(command, reads.fileno(), writes.fileno(), logs.fileno(), user)
        ours.pop_all()
    return Browser(process, commands, replies, errors, kill)


if sys.platform == "win32":

    def _start(
        command: list[str], reads: int, writes: int, logs: int, user: dict[str, Any]
    ) -> tuple[subprocess.Popen[bytes], Callable[[], None]]:
        """Start it suspended, so that it is in its job object before it has a helper process."""
        import msvcrt

        import psutil
        import win32con

        handles = [msvcrt.get_osfhandle(reads), msvcrt.get_osfhandle(writes)]
        for handle in handles:
            os.set_handle_inheritable(handle, True)
        flags = (
            f"--remote-debugging-io-pipes={handles[0]},{handles[1]}",
            # Without these two, the browser may start itself anew and lose the pipes.
            "--edge-skip-compat-layer-relaunch",
            "--do-not-de-elevate",
        )
        process = subprocess.Popen(
            [command[0], *flags, *command[1:]],
            stdin=subprocess.DEVNULL,
            stdout=logs,
            stderr=logs,
            cwd=Path(command[0]).absolute().parent,
            startupinfo=subprocess.STARTUPINFO(lpAttributeList={"handle_list": handles}),
            creationflags=subprocess.CREATE_NEW_PROCESS_GROUP
            | subprocess.CREATE_NO_WINDOW
            | subprocess.IDLE_PRIORITY_CLASS
            | win32con.CREATE_SUSPENDED,
        )
        try:
            kill = _put_in_job(process.pid)
            psutil.Process(process.pid).resume()
        except (OSError, psutil.Error) as error:
            process.kill()
            process.wait()
            raise OSError(str(error)) from error
        return process, kill

    def _put_in_job(pid: int) -> Callable[[], None]:
        """Return the function that closes the job object, which kills all its processes.

        The job also fixes their priority, which the browser would raise for a visible tab.
        """
        import win32job

        from p2pfleet.system.windows import job_object, join_job

        flags = win32job.JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE
        try:
            with_priority = flags | win32job.JOB_OBJECT_LIMIT_PRIORITY_CLASS
            job = job_object(with_priority, PriorityClass=subprocess.IDLE_PRIORITY_CLASS)
        except OSError as error:
            log.warning("the browser's tabs may run at normal priority: %s", error.strerror)
            job = job_object(flags)
        join_job(job, pid)
        close: Callable[[], None] = job.Close
        return close

else:

    def _start(
        command: list[str], reads: int, writes: int, logs: int, user: dict[str, Any]
    ) -> tuple[subprocess.Popen[bytes], Callable[[], None]]:
        """The browser reads commands from descriptor 3 and answers on 4."""
        script = 'exec nice -n 19 "$@" 3<&0 4>&1 </dev/null >&2'
        process = subprocess.Popen(
            ["/bin/sh", "-c", script, "sh", *command],
            stdin=reads,
            stdout=writes,
            stderr=logs,
            cwd="/",
            start_new_session=True,
            **user,
        )
        lower_priority(process.pid)  # 'nice' counts only within the new session

        def kill() -> None:
            if process.poll() is None:  # else its number may belong to another group by now
                with suppress(ProcessLookupError, PermissionError):
                    os.killpg(process.pid, signal.SIGKILL)

        return process, kill
