"""Make this Python use the version of p2pfleet that the file ``current`` names."""

import os
import site
import sys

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
    packages = os.path.join(version, os.path.relpath(outer, sys.prefix))
    if not os.path.isdir(packages):
        return
    sys.path.remove(outer)
    site.addsitedir(packages)
    sys.path.append(outer)
    # Children of this process keep its version, even after an upgrade.
    sys.executable = os.path.join(version, *sys.executable.split(os.sep)[-2:])
