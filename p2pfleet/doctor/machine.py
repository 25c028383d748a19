"""Checks of the host: clock, disk, memory, cores, file descriptors and energy meter."""

import shutil

from p2pfleet.config.node_file import DISK_MB
from p2pfleet.core.model.metering import Method
from p2pfleet.doctor.finding import CheckContext, Finding
from p2pfleet.system import memory_limits_ignored, usable_cores, usable_memory
from p2pfleet.system.clocks import synchronised
from p2pfleet.system.processes import open_files_limit

MIB = 2**20
LEAST_FREE_MB = 200
FEW_DESCRIPTORS, TOO_FEW_DESCRIPTORS = 1024, 256
_SET_CLOCK = "Run: timedatectl set-ntp true   (or install chrony)."


def clock(context: CheckContext) -> Finding:
    """By what its peers say; without any, whether the system sets the clock by itself."""
    status = context.status
    if status and status["clock"]["warning"]:
        fault, _, advice = status["clock"]["warning"].partition(": ")
        # Without an estimate there are too few peers to tell whose clock is wrong.
        sure = status["clock"]["ahead_ms"] is not None or not status["peers"]
        advice = f"{advice[:1].upper()}{advice[1:]}."
        return Finding("clock", "problem" if sure else "warning", fault, advice)
    if status and status["clock"]["ahead_ms"] is not None:
        return Finding("clock", "ok", "agrees with the peers' clocks")
    in_step = synchronised()
    if in_step is None:
        return Finding("clock", "unknown", "can be compared only while a node has peers")
    if in_step:
        return Finding("clock", "ok", "synchronised by the system")
    return Finding(
        "clock", "warning",
        "not synchronised; peers ignore a node whose clock is off by two minutes", _SET_CLOCK,
    )  # fmt: skip


def disk(context: CheckContext) -> Finding:
    """Whether what the owner grants is there."""
    config, status = context.config, context.status
    granted_mb = DISK_MB if config is None else config.disk_mb
    used_mb = 0.0 if status is None else status["limits"]["disk_used_mb"]
    there = next(one for one in (context.folder, *context.folder.parents) if one.exists())
    free_mb = shutil.disk_usage(there).free // MIB
    seen = f"{free_mb} MiB free at {there}; the node may use {granted_mb} MiB"
    seen += f" and uses {used_mb:g}" if status is not None else ""
    if free_mb < LEAST_FREE_MB:
        return Finding(
            "disk", "problem", seen,
            f"Make at least {LEAST_FREE_MB} MiB available there, or choose another --data-dir.",
        )  # fmt: skip
    if free_mb < granted_mb - used_mb:
        return Finding(
            "disk", "warning", seen,
            "Free some space, or lower disk_mb in node.toml to "
            f"{max(64, int(free_mb + used_mb) // 2)}.",
        )  # fmt: skip
    return Finding("disk", "ok", seen)


def memory(context: CheckContext) -> Finding:
    """Whether as many units as the owner grants fit in at a time."""
    total_mb = usable_memory(_pid(context)).total // MIB
    config = context.config
    slots, unit_mb = (1, 2048) if config is None else (config.slots, config.memory_mb)
    all_mb = unit_mb if config is None else config.units_memory_mb
    seen = f"{total_mb} MiB; a unit may use {unit_mb} MiB, {slots} at a time"
    seen += f" within {all_mb} MiB" if all_mb < slots * unit_mb else ""
    if all_mb <= total_mb * 0.9:
        if memory_limits_ignored():
            return Finding(
                "memory", "warning",
                f"{seen}; this kernel ignores the memory limit of a service or container",
                "Units are limited all the same. To limit the whole node on Raspberry Pi OS, add "
                "cgroup_enable=memory to /boot/firmware/cmdline.txt and reboot.",
            )  # fmt: skip
        return Finding("memory", "ok", seen)
    room_mb = max(64, int(total_mb * 0.8))
    keys = "total_memory_mb" if unit_mb <= room_mb else "memory_mb and total_memory_mb"
    return Finding("memory", "warning", seen, f"Set {keys} in node.toml to {room_mb}.")


def cores(context: CheckContext) -> Finding:
    """Whether each slot has a core."""
    usable = usable_cores(_pid(context))
    slots = 1 if context.config is None else context.config.slots
    seen = f"{usable} usable, {slots} used for units"
    if slots <= usable:
        return Finding("cores", "ok", seen)
    return Finding("cores", "warning", seen, f"Lower slots in node.toml to {usable}.")


def priority(context: CheckContext) -> list[Finding]:
    """Check that a running volunteer gives way. This shell's control group says nothing of that."""
    if not (context.status and (found := context.status["priority"])):
        return []
    if found["standing"] != "competes" or found["pauses"]:
        return [Finding("priority", "ok", found["text"])]
    advice = (
        "If people use this machine, set max_others_cpu_pct = 25 under [energy] in node.toml, or "
        "run the node as a system service (p2pfleet manual reference/install)."
    )
    return [Finding("priority", "warning", found["text"], advice)]


def _pid(context: CheckContext) -> int:
    """The running node's process, whose limits may differ from this shell's; else 0."""
    return 0 if context.status is None else context.status["pid"]


def descriptors(context: CheckContext) -> Finding:
    """How many files and connections the node may hold open."""
    status = context.status
    most = open_files_limit(_pid(context))
    seen = "" if status is None else f"; the node holds {status['open_files']}"
    if most is None:
        return Finding("open files", "ok", "unlimited")
    seen = f"{most} at a time{seen}"
    if most >= FEW_DESCRIPTORS:
        return Finding("open files", "ok", seen)
    return Finding(
        "open files", "warning" if most >= TOO_FEW_DESCRIPTORS else "problem", seen,
        f"Run 'ulimit -n {FEW_DESCRIPTORS}' before p2pfleet, or set LimitNOFILE={FEW_DESCRIPTORS} "
        "in a systemd unit.",
    )  # fmt: skip


def meter(context: CheckContext) -> Finding:
    """By what the energy of units is known: the running node's method, else what there would be."""
    from p2pfleet.energy.usage import METHODS

    told = None if context.status is None else context.status["meter"]
    method, config = told or _method_here(), context.config
    if method != "calibrated":
        return Finding("meter", "ok", METHODS[method])
    if config is not None and None not in (config.meter.idle_w, config.meter.full_w):
        return Finding("meter", "ok", "none; energy is estimated from the wattages in node.toml")
    return Finding(
        "meter", "warning", "none readable by this user; energy is a rough estimate",
        "Set idle_w and full_w under [meter] in node.toml (p2pfleet manual volunteering/energy).",
    )  # fmt: skip


def _method_here() -> Method:
    from p2pfleet.adapters.meter import open_meter

    meter = open_meter()
    meter.take()
    return meter.state.method
