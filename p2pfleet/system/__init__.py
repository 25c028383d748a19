"""Everything that differs between Linux, macOS and Windows. No other package tests the platform.

This module has the system's kind, its cores and memory, and listening sockets.
In a container or a systemd service, the limits of the control group apply, not the host's totals.
"""

import math
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from p2pfleet.core.errors import P2pfleetError, usage_error

NAME = {"linux": "Linux", "win32": "Windows", "darwin": "macOS"}.get(sys.platform, sys.platform)
HAS_NAMESPACES = sys.platform == "linux"
"""Whether it has what the native sandbox and the fork servers use: namespaces and seccomp."""
CPU_BUILD = "+cpu" if sys.platform == "linux" else ""
"""The version suffix of PyTorch without CUDA, which is several GB smaller."""

PROC = Path("/proc")
CGROUPS = Path("/sys/fs/cgroup")
# By cgroup version: the limit, the usage, and the part of the usage that is reclaimable cache.
_MEMORY_FILES = (
    ("memory.max", "memory.current", "inactive_file"),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
)

owns_process = False
"""Set by the command line. Inside another program, p2pfleet leaves global settings alone."""

OTHER_NODES: set[int] = set()
"""Children of this process that run a local network. Its nodes meter themselves."""


class Memory(NamedTuple):
    """Bytes that a process may use in all, and that it can still get without swapping."""

    total: int
    available: int


def require_linux(what: str, advice: str) -> None:
    """Raise :class:`P2pfleetError` with ``advice`` unless this is Linux, which ``what`` needs."""
    if sys.platform != "linux":
        raise P2pfleetError(f"{what} needs Linux, and this system is {NAME}.", advice)


def usable_cores(pid: int = 0) -> int:
    """Return how many cores a process (0: this one) can keep busy, by its affinity and quota."""
    cores = os.cpu_count() or 1
    if sys.platform == "linux":
        with suppress(OSError):
            cores = len(os.sched_getaffinity(pid))
    for group in _groups(pid, "cpu"):
        words = _words(group / "cpu.max") or [
            *_words(group / "cpu.cfs_quota_us"),
            *_words(group / "cpu.cfs_period_us"),
        ]
        if len(words) == 2 and all(word.isdecimal() and int(word) for word in words):
            cores = min(cores, math.ceil(int(words[0]) / int(words[1])))
    return cores


def usable_memory(pid: int = 0) -> Memory:
    """Return the memory of a process (0: this one): the host's, or its cgroups' if that is less."""
    import psutil

    host = psutil.virtual_memory()
    total, available = host.total, host.available
    for group in _groups(pid, "memory"):
        for limit_file, usage_file, cache_key in _MEMORY_FILES:
            limit = linux_number(group / limit_file)
            if limit is not None:
                stat = _words(group / "memory.stat")
                cache = int(stat[stat.index(cache_key) + 1]) if cache_key in stat else 0
                used = max(0, (linux_number(group / usage_file) or 0) - cache)
                total, available = min(total, limit), min(available, max(0, limit - used))
    return Memory(total, available)


def memory_for_own_jobs() -> int:
    """Return the bytes that a node may give to executions of its own jobs.

    That is the sum of their limits, which have a margin.
    """
    return usable_memory().total * 2 // 3


def memory_limits_ignored() -> bool:
    """Return whether the kernel has cgroups without a memory controller, as Raspberry Pi OS has."""
    controllers = _words(CGROUPS / "cgroup.controllers")
    # Only the root of the hierarchy, which has no cgroup.type, lists all that the kernel has.
    root = not (CGROUPS / "cgroup.type").exists()
    disabled = "cgroup_disable=memory" in _words(PROC / "cmdline")
    return bool(controllers) and "memory" not in controllers and (root or disabled)


def _groups(pid: int, controller: str) -> Iterator[Path]:
    """Yield the folders of a process's cgroup and its ancestors, in either cgroup version.

    In a container the mount may show only the container's own group, so some may not exist.
    """
    for line in linux_text(PROC / str(pid or "self") / "cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            root, group = CGROUPS / (controller if controllers else ""), Path(path.lstrip("/"))
            if ".." not in group.parts:  # else it lies outside this cgroup namespace
                yield from (root / one for one in (group, *group.parents))


def linux_text(file: Path) -> str:
    """Read one of Linux's own files. The result is empty if that fails."""
    if sys.platform == "linux":  # elsewhere, any user might create these paths
        with suppress(OSError):
            return os.fsdecode(file.read_bytes())
    return ""


def _words(file: Path) -> list[str]:
    return linux_text(file).split()


def linux_number(file: Path) -> int | None:
    """Read such a file that holds one number."""
    text = linux_text(file).strip()
    return int(text) if text.isdecimal() else None


def listen(server: str, host: str | None, port: int, advice: str) -> socket.socket:
    """Listen on ``host``; with ``None`` or ``::``, on all IPv4 and IPv6 addresses.

    Raises:
        P2pfleetError: That is not possible. The error names ``server`` and gives ``advice``.
    """
    both = host in (None, "::") and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both or ":" in (host or "") else socket.AF_INET
    try:
        return socket.create_server((host or "", port), family=family, dualstack_ipv6=both)
    except (OSError, UnicodeError, TypeError) as error:
        reason = (getattr(error, "strerror", None) or str(error)).partition(" (while ")[0]
        place = f"port {port}" if host is None else f"{host[:80]}, port {port}"
        raise usage_error(f"{server} cannot listen on {place}: {reason}.", advice) from error


def allow_open_files(count: int) -> int:
    """Raise this process's limit on open files towards ``count``; return how many of them fit."""
    if sys.platform != "win32":  # which has no such limit on sockets
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        wanted = count if hard == resource.RLIM_INFINITY else min(count, hard)
        if soft != resource.RLIM_INFINITY and soft < wanted:
            with suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return count
