"""Checks of the installation: versions, crashes, the agreement, and data folder permissions."""

import platform
import re
import time
from importlib.metadata import PackageNotFoundError, requires, version
from pathlib import Path

from p2pfleet.adapters.control.client import RESTART
from p2pfleet.core.errors import WHERE_TO_REPORT, P2pfleetError, suggest
from p2pfleet.core.rules.consent import version_at_least
from p2pfleet.doctor.finding import CheckContext, Finding
from p2pfleet.installation.build import described
from p2pfleet.node.crashes import last_crash
from p2pfleet.node.project.joining.agreement import may_start
from p2pfleet.system import files
from p2pfleet.system.console import quote
from p2pfleet.system.processes import is_root

IDENTITY_FILE = "identity.key"
CRASH_TOLD_S = 7 * 86_400
_PIN = re.compile(r"\s*libp2p(?:\[[^]]*\])?\s*==\s*([0-9.]+)")


def crashes(context: CheckContext) -> list[Finding]:
    """Warn of each log in the data folder that ends with a recent crash."""
    found = []
    for log in sorted(context.folder.glob("*.log")):
        if (crash := last_crash(log)) and time.time() - crash.at_s < CRASH_TOLD_S:
            when = time.strftime("%Y-%m-%d %H:%M", time.localtime(crash.at_s))
            seen = f"p2pfleet crashed in compiled code at {when} ({crash.cause})"
            advice = f"Repeat the command, and report the end of {log}. {WHERE_TO_REPORT}"
            found.append(Finding("crash", "warning", seen, advice))
    return found


def versions(context: CheckContext) -> list[Finding]:
    """One finding for the whole, or one for each that does not fit."""
    have = {name: _installed(name) for name in ("onnxruntime", "libp2p")}
    found = [
        Finding("versions", "problem", f"{name} is not installed", "Reinstall p2pfleet.")
        for name, installed in have.items()
        if installed is None
    ]
    status, config = context.status, context.config
    asked = None if config is None else config.network.requirement
    runtime = have["onnxruntime"]
    if asked is not None and runtime and not version_at_least(runtime, asked.onnxruntime):
        seen = f"the network requires onnxruntime {asked.onnxruntime}, but {runtime} is installed"
        found.append(Finding("versions", "problem", seen, "Run: p2pfleet upgrade"))
    pinned = next(filter(None, map(_PIN.match, _requirements())), None)
    if pinned is not None and have["libp2p"] not in (None, pinned[1]):
        seen = f"libp2p {have['libp2p']} is installed, but p2pfleet was tested with {pinned[1]}"
        found.append(Finding("versions", "warning", seen, "Reinstall p2pfleet."))
    if status is not None and status.get("upgrade"):
        found.append(Finding("versions", "warning", status["upgrade"], "Run: p2pfleet upgrade"))
    if status is not None and described(status) != described():
        seen = f"the running node is p2pfleet {described(status)}, but {described()} is installed"
        found.append(Finding("versions", "warning", seen, RESTART))
    seen = ", ".join(f"{name} {installed}" for name, installed in have.items())
    python = platform.python_version()
    return found or [Finding("versions", "ok", f"p2pfleet {described()}, {seen}, Python {python}")]


def agreement(context: CheckContext) -> list[Finding]:
    """Whether somebody agreed that this machine runs strangers' work, if that is needed; a node
    that runs has asked."""
    if context.status is not None or context.config is None or may_start(context.config):
        return []
    seen = "the volunteer agreement has not been accepted"
    advice = suggest("Run: {}", "agreement accept")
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


def folder(context: CheckContext) -> Finding:
    """Whether the data folder and the key in it are their owner's only."""
    from p2pfleet.adapters.store.identity import load_identity, refuse_lost_identity

    name, place = "data folder", context.folder
    begin = "It is made when the folder gets a project, or at the node's first start."
    try:
        status = place.stat()
        # Windows reports the owner 0 for every file; there, exposure() covers other owners.
        if str(status.st_uid) not in (files.user_id(), "0") and not is_root():
            return Finding(
                name, "problem", f"{place} belongs to another user",
                "Run this as the user that runs the node.",
            )  # fmt: skip
        key = place / IDENTITY_FILE
        try:
            refuse_lost_identity(key)
            if not key.exists():
                return Finding(name, "warning", f"{place} has no identity yet", begin)
            load_identity(key)
        except P2pfleetError as error:
            return Finding(name, "problem", error.message, error.suggestion)
        strange = _of_others(place, status.st_uid)
        if strange is not None:
            return Finding(
                name, "problem", f"{strange} is not owned by the folder's owner, who cannot use it",
                f"Run: sudo chown -R {status.st_uid}:{status.st_gid} {quote(place)}/",
            )  # fmt: skip
        exposed = files.exposure(place)
    except FileNotFoundError:
        return Finding(name, "warning", f"{place} does not exist yet", begin)
    except OSError as error:
        return Finding(
            name, "problem", f"{place} cannot be used: {error.strerror}",
            "Run this as the user that runs the node, or choose another --data-dir.",
        )  # fmt: skip
    if exposed:
        advice = f"Run: {files.restrict_command(place)}"
        return Finding(name, "warning", f"{place} is accessible to other users", advice)
    return Finding(name, "ok", f"{place}, accessible only to its owner")


def _of_others(place: Path, owner: int) -> Path | None:
    """A file that somebody else made there, as root does who runs a command for a service."""
    return next((one for one in sorted(place.iterdir()) if one.lstat().st_uid != owner), None)
