"""Find out from the control groups whether a low priority holds against every other program.

Linux divides the processor among the top-level groups by their weights, then among the groups in
each, and only then among processes. A process in cron's group therefore gets as much as a whole
login session, whatever its priority. This module only reads: those groups hold others' processes.
"""

import os
from pathlib import Path, PurePosixPath
from typing import Final, Literal

from p2pfleet import system

Standing = Literal["yields", "allotted", "competes"]
"""Other programs go first; the process has a batch job or a container to itself; or neither."""

_USUAL_WEIGHT: Final = 100
_LOW_WEIGHT: Final = 10
"""The highest weight that leaves a group of the usual weight nine tenths of a core."""
_BATCH_JOBS: Final = (
    "SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "SGE_TASK_ID", "FLUX_JOB_ID", "OAR_JOB_ID",
    "_CONDOR_SCRATCH_DIR",
)  # fmt: skip


def in_batch_job() -> bool:
    """Whether a cluster's scheduler started this process."""
    return any(name in os.environ for name in _BATCH_JOBS)


def cpu_standing() -> Standing:
    """Return how this process stands towards programs outside its control group."""
    if in_batch_job():
        return "allotted"
    mount, names = _cpu_group("self")
    root = system.CGROUPS / mount
    if not names:
        # Only the machine's own root lacks cgroup.type (version 2) or has release_agent (1).
        nested = (root / "cgroup.type").exists() or (
            (root / "cpu.shares").exists() and not (root / "release_agent").exists()
        )
        return "allotted" if nested else "yields"
    top = root / names[0]
    if (mount, names) == _cpu_group("1") or not top.is_dir():  # a container with the host's paths
        return "allotted"
    if not mount and "cpu" not in system.linux_text(root / "cgroup.controllers").split():
        return "yields"  # the groups cannot divide the processor, so priorities hold everywhere
    return "yields" if _weight(top) <= _LOW_WEIGHT else "competes"


def _weight(group: Path) -> int:
    if system.linux_number(group / "cpu.idle"):
        return 0
    if shares := system.linux_number(group / "cpu.shares"):
        return shares * _USUAL_WEIGHT // 1024
    # A group without a weight gets one later: systemd turns weights on at the first login.
    return system.linux_number(group / "cpu.weight") or _USUAL_WEIGHT


def _cpu_group(process: str) -> tuple[str, tuple[str, ...]]:
    """Return the mount of the hierarchy that divides the processor, and a process's path in it."""
    paths = {
        controller: PurePosixPath(path).parts[1:]
        for line in system.linux_text(system.PROC / process / "cgroup").splitlines()
        for _, controllers, path in [line.split(":", 2)]
        for controller in controllers.split(",")
    }
    mount = "cpu" if "cpu" in paths else ""  # version 2 names no controller
    return mount, paths.get(mount, ())
