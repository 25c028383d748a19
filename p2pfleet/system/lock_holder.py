"""Name the process and the machine that hold a data folder's lock."""

import socket
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple


class Holder(NamedTuple):
    """The process that a data folder's lock file names. Unknown values are 0 and empty."""

    pid: int
    machine: str

    @property
    def elsewhere(self) -> bool:
        """Whether it was started on another machine, or in another container."""
        return self.machine not in ("", machine_name())


def machine_name() -> str:
    """Return the host name without its domain, as at most 40 printable characters."""
    return "".join(filter(str.isprintable, socket.gethostname().partition(".")[0]))[:40]


def holder_of(folder: Path) -> Holder:
    """Read the lock file of ``folder``. After a crash, it names a process that has ended."""
    text = ""
    with suppress(OSError), (folder / "lock").open("rb") as file:
        text = file.read(256).decode(errors="replace")
    pid, _, machine = text.strip().partition("\n")
    return Holder(int(pid) if pid.isdecimal() else 0, machine)


def may_be_held(folder: Path) -> bool:
    """Whether its lock is taken, or cannot tell. A Mac's host name changes with the network.

    This can make a starting node fail, so ask only if the holder seems to be elsewhere.
    """
    from p2pfleet.system.files import try_lock
    from p2pfleet.system.shared_folders import is_shared

    with suppress(OSError), (folder / "lock").open("r+b") as file:
        if not is_shared(folder):
            try_lock(file.fileno())
            return False
    return True


def live_holder(folder: Path) -> int:
    """Return the id of the process on this machine that holds ``folder``, or 0.

    This does not try the lock, since that could make a starting node fail.
    """
    holder = holder_of(folder)
    if not holder.machine or holder.elsewhere:  # releasing the lock erases the machine
        return 0
    import psutil

    with suppress(OSError, ValueError, OverflowError, psutil.Error):
        process = psutil.Process(holder.pid)
        # After a crash, a later process may get the same id. FAT rounds times to two seconds.
        wrote_it = process.create_time() <= (folder / "lock").stat().st_mtime + 2
        if wrote_it and process.status() != psutil.STATUS_ZOMBIE:
            return holder.pid
    return 0
