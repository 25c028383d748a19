"""What is installed, and the data folder: versions, owners, permissions."""

from __future__ import annotations

import os
import platform
import re
import stat
from importlib.metadata import PackageNotFoundError, requires, version
from pathlib import Path

from p2pfleet import __version__
from p2pfleet.cli.doctor.finding import CheckContext, Finding
from p2pfleet.cli.node.agreement import may_start
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.rules.consent import version_at_least
from p2pfleet.node.data_dir import folder_option

IDENTITY_FILE = "identity.key"
_PIN = re.compile(r"\s*libp2p(?:\[[^]]*\])?\s*==\s*([0-9.]+)")


def versions(patient: CheckContext) -> list[Finding]:
    """One finding for the whole, or one for each that does not fit."""
    have = {name: _installed(name) for name in ("onnxruntime", "libp2p")}
    found = [
        Finding("versions", "problem", f"{name} is not installed", "Install p2pfleet again.")
        for name, installed in have.items()
        if installed is None
    ]
    status, config = patient.status, patient.config
    asked = None if config is None else config.network.requirement
    runtime = have["onnxruntime"]
    if asked is not None and runtime and not version_at_least(runtime, asked.onnxruntime):
        seen = f"the network asks for onnxruntime {asked.onnxruntime}, here it is {runtime}"
        found.append(Finding("versions", "problem", seen, "Upgrade p2pfleet."))
    pinned = next(filter(None, map(_PIN.match, _requirements())), None)
    if pinned is not None and have["libp2p"] not in (None, pinned[1]):
        seen = f"libp2p is {have['libp2p']}, and p2pfleet was tried with {pinned[1]}"
        found.append(Finding("versions", "warning", seen, "Install p2pfleet again."))
    if status is not None and status.get("upgrade"):
        found.append(Finding("versions", "warning", status["upgrade"], "Upgrade p2pfleet."))
    if status is not None and status["version"] != __version__:
        seen = f"the node that runs is p2pfleet {status['version']}, installed is {__version__}"
        found.append(Finding("versions", "warning", seen, "Stop the node and start it again."))
    seen = ", ".join(f"{name} {installed}" for name, installed in have.items())
    python = platform.python_version()
    return found or [Finding("versions", "ok", f"p2pfleet {__version__}, {seen}, Python {python}")]


def agreement(patient: CheckContext) -> list[Finding]:
    """Whether somebody agreed that this machine runs strangers' work, if that is needed; a node
    that runs has asked."""
    if patient.status is not None or patient.config is None or may_start(patient.config):
        return []
    seen = "nobody has agreed that this machine runs strangers' work"
    advice = f"Run: p2pfleet agreement accept{folder_option(patient.folder)}"
    return [Finding("agreement", "problem", seen, advice)]


def _installed(name: str) -> str | None:
    try:
        return version(name)
    except PackageNotFoundError:
        return None


def _requirements() -> list[str]:
    try:
        return requires("p2pfleet") or []
    except PackageNotFoundError:  # it runs out of a folder
        return []


def folder(patient: CheckContext) -> Finding:
    """Whether the data folder and the key in it are their owner's only."""
    from p2pfleet.adapters.store.identity import load_identity

    name, place = "data folder", patient.folder
    begin = f"Run: p2pfleet init{folder_option(place)}"
    try:
        status = place.stat()
        if status.st_uid not in (os.geteuid(), 0) and os.geteuid() != 0:
            return Finding(
                name, "problem", f"{place} belongs to another user",
                "Run this as the user that runs the node.",
            )  # fmt: skip
        key = place / IDENTITY_FILE
        if not key.exists():
            return Finding(
                name, "warning", f"{place} has no identity yet", begin
            )  # fmt: skip
        try:
            load_identity(key)
        except P2pfleetError as error:
            return Finding(name, "problem", error.message, error.advice)
        strange = _of_others(place, status.st_uid)
        if strange is not None:
            return Finding(
                name, "problem", f"{strange} does not belong to the folder's owner, who cannot use "
                "it", f"Run: sudo chown -R --reference={place} {place}/",
            )  # fmt: skip
    except FileNotFoundError:
        return Finding(name, "warning", f"{place} does not exist yet", begin)
    except OSError as error:
        return Finding(
            name, "problem", f"{place} cannot be used: {error.strerror}",
            "Run this as the user that runs the node, or choose another --data-dir.",
        )  # fmt: skip
    if stat.S_IMODE(status.st_mode) & 0o077:
        return Finding(
            name, "warning", f"others may look into {place}", f"Run: chmod 700 {place}"
        )  # fmt: skip
    return Finding(name, "ok", f"{place}, readable for its owner only")


def _of_others(place: Path, owner: int) -> Path | None:
    """A file that somebody else made there, as root does who runs a command for a service."""
    return next((one for one in sorted(place.iterdir()) if one.lstat().st_uid != owner), None)
