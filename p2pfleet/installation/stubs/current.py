"""Make this Python use the version of p2pfleet that the file ``current`` names."""

import os
import site
import sys

STAY = "p2pfleet-stay"
"""With this ``-X`` option, the process remains this Python even if the version has another."""
_open_files: "list[int]" = []


def load() -> None:
    """Called from a ``.pth`` file, which Python may read twice."""
    if _open_files:
        return
    outer = os.path.dirname(__file__)
    try:
        with open(os.path.join(sys.prefix, "current"), "rb") as pointer:
            version = os.path.join(sys.prefix, "versions", pointer.read().decode())
        # While this file is open, no upgrade deletes the version.
        in_use = os.open(os.path.join(version, "in-use"), os.O_RDONLY)
    except OSError:
        return
    _open_files.append(in_use)
    if sys.platform != "win32":
        import fcntl

        try:  # noqa: SIM105  (contextlib would slow down every start)
            fcntl.flock(in_use, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            pass
    if _has_other_python(version):
        if STAY not in sys._xoptions:
            _run_in(version, in_use)
        return
    packages = os.path.join(version, os.path.relpath(outer, sys.prefix))
    if not os.path.isdir(packages):
        return
    sys.path.remove(outer)
    site.addsitedir(packages)
    sys.path.append(outer)
    # Children of this process keep its version, even after an upgrade.
    sys.executable = os.path.join(version, *sys.executable.split(os.sep)[-2:])


def _has_other_python(version: str) -> bool:
    try:
        with open(os.path.join(version, "pyvenv.cfg"), "rb") as settings:
            return b"\nversion = %d.%d." % sys.version_info[:2] not in settings.read()
    except OSError:
        return False


def _run_in(version: str, in_use: int) -> None:
    """Run this process's command with the version's own Python. Return only if that is missing."""
    python = os.path.join(version, *sys.executable.split(os.sep)[-2:])
    command = [python, *sys.orig_argv[1:]]
    if not os.path.exists(python):
        return
    if sys.platform == "win32":  # where exec does not wait
        import signal
        import subprocess

        for number in (signal.SIGINT, signal.SIGBREAK):  # the console tells the child too
            signal.signal(number, lambda *_: None)
        code = subprocess.call(command, close_fds=False)
        os._exit(code if code < 2**31 else code - 2**32)
    os.set_inheritable(in_use, True)
    os.execv(python, command)  # noqa: S606
