"""Derive a systemd unit for one installation and data folder from a profile's unit."""

import os
import re
from pathlib import Path
from typing import Final

from p2pfleet.config.devices import DevicesConfig
from p2pfleet.config.node_file import DATA_DIR_VARIABLE, NodeConfig
from p2pfleet.core.errors import usage_error
from p2pfleet.resources import resource_path
from p2pfleet.system.browsers import find_browser
from p2pfleet.system.linux.snaps import snap_name
from p2pfleet.system.login import has_group, shell_settings
from p2pfleet.system.processes import library_path

UNIT: Final = "p2pfleet.service"
HEADER: Final = "# Written by 'p2pfleet service install'. Customise it with 'systemctl edit'."
STATE_FOLDER: Final = Path("/var/lib/p2pfleet")

_NODE_MB = 2048
_CAPABILITIES = ("CapabilityBoundingSet", "AmbientCapabilities")
# A user's service manager lacks the privileges for the profile's other settings.
_USER_KEYS = {
    "Description", "Type", "Environment", "ExecStart", "Restart", "RestartSec",
    "RestartPreventExitStatus", "KillMode", "TimeoutStopSec", "OOMPolicy", "Nice", "CPUWeight",
    "Slice", "IOSchedulingClass", "TasksMax", "MemoryMax", "UMask", "NoNewPrivileges", "WantedBy",
}  # fmt: skip


def unit_text(config: NodeConfig, python: Path, *, system: bool, user: str | None = None) -> str:
    """Return the unit that runs the node of ``config``.

    Args:
        config: The node's configuration; its roles select the profile.
        python: The interpreter that p2pfleet is installed for.
        system: A system unit instead of a user unit.
        user: The account of a system unit. Without one, systemd allocates an account, and the data
            folder must be ``STATE_FOLDER``.

    Raises:
        P2pfleetError: A path cannot be written into a unit.
    """
    if re.search(r"""["'\\]""", str(python)):
        raise usage_error(
            f"systemd cannot start {python}: the path contains a quote or a backslash.",
            "Install p2pfleet in another folder.",
        )
    changes: dict[str, str | None] = {
        "Environment": folder_setting(config.data_dir),
        "ExecStart": f"{_quoted(str(python))} -P -m p2pfleet.cli.main run",
    }
    browser = config.devices.gpu or config.devices.browser
    if config.slots and not system:  # it has room for all that the dashboard lets its owner choose
        changes["TasksMax"] = str(960 + 64 * max(config.slots, os.cpu_count() or 1))
        if snap_name(find_browser()):  # a snap needs privileges to confine itself
            changes["NoNewPrivileges"] = None
    elif config.slots:
        changes["MemoryMax"] = f"{config.units_memory_mb + config.browser_mb + _NODE_MB}M"
        changes["TasksMax"] = str(448 + 64 * config.slots + (512 if browser else 0))
    changes |= _device_changes(config.devices)
    if system and 0 < (config.page.port or 0) < 1024:
        changes |= dict.fromkeys(_CAPABILITIES, "CAP_NET_BIND_SERVICE")
    if system and (config.visitors or browser):  # the unit can write to no home folder
        cache = "Environment=XDG_CACHE_HOME=%C\nCacheDirectory=p2pfleet"
        changes["Environment"] = f"{folder_setting(config.data_dir)}\n{cache}"
    # This Python may need its libraries to start. Every user can read a system unit's variables.
    for name, text in (library_path(relative=False) | ({} if system else shell_settings())).items():
        setting = _quoted(f"{name}={text}")
        changes["Environment"] = f"{changes['Environment']}\nEnvironment={setting}"
    if config.page.url:
        changes["Description"] = "p2pfleet host"
        changes.setdefault("MemoryMax", "90%")  # its places follow this limit
    if not system:
        changes["WantedBy"] = "default.target"
    elif user is not None:
        changes |= dict.fromkeys(("StateDirectory", "StateDirectoryMode", "RemoveIPC"))
        changes["DynamicUser"] = f"no\nUser={user}"
        # The installation, or a telemetry source's password file, may be in the home folder.
        changes["ProtectHome"] = f"read-only\nReadWritePaths={_quoted(str(config.data_dir))}"
    profile = next(one for one in ("volunteer", "publisher", "bootstrap") if one in config.roles)
    lines = [HEADER]
    for line in resource_path("nodes", profile, UNIT).read_text(encoding="utf-8").splitlines():
        key, _, value = line.partition("=")
        chosen = changes.get(key, value)
        if line.startswith("["):
            lines += ["", line]
        elif key.isalpha() and chosen is not None and (system or key in _USER_KEYS):
            lines.append(f"{key}={chosen}")
    return "\n".join(lines) + "\n"


def _device_changes(devices: DevicesConfig) -> dict[str, str | None]:
    """Return the restrictions that a browser or a GPU cannot have."""
    changes: dict[str, str | None] = {}
    if devices.any_gpu or devices.browser:  # browsers and drivers compile at run time
        changes["MemoryDenyWriteExecute"] = None
    if devices.any_gpu:
        # In older versions of systemd it closes all devices. The unit cannot set the clock anyway.
        changes["ProtectClock"] = None
        changes["PrivateDevices"] = "no"
        # A Jetson gives its GPU to the group video.
        wanted = ("render", "video") if devices.gpu_native else ("render",)
        if groups := " ".join(filter(has_group, wanted)):
            changes["PrivateDevices"] = f"no\nSupplementaryGroups={groups}"
    if devices.gpu_native:  # the processes of PyTorch come on top of the owner's limits
        changes |= dict.fromkeys(("MemoryMax", "TasksMax"))
    return changes


def folder_setting(folder: Path) -> str:
    """Return the value of ``Environment=`` that selects ``folder``."""
    return _quoted(f"{DATA_DIR_VARIABLE}={folder}")


def unit_paths(text: str) -> dict[str, str | None]:
    """Return the ``data_dir`` and the ``python`` of a unit that :func:`unit_text` made."""

    def after(start: str) -> str | None:
        found = re.search(rf'(?m)^{start}((?:\\.|[^"\\])*)"', text)
        return re.sub(r"\\(.)", r"\1", found[1]).replace("%%", "%") if found else None

    return {
        "data_dir": after(f'Environment="{DATA_DIR_VARIABLE}='),
        "python": after('ExecStart="'),
    }


def _quoted(text: str) -> str:
    if not text.isprintable():
        raise usage_error(
            f"{text!r} cannot be written into a systemd unit: it contains a control character.",
            "Rename the folder.",
        )
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"'
