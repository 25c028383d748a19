"""Find out before consent whether this machine would run strangers' jobs."""

from __future__ import annotations

import functools
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.capability import Grade
from p2pfleet.core.rules.consent import STRANGERS_GRADES
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.system import HAS_NAMESPACES

if TYPE_CHECKING:
    from p2pfleet.ports.sandbox import SandboxReport

SandboxField = dict[str, str | bool] | None
_RENDERER_S = 60.0
_NO_SANDBOX = "the browser starts without its sandbox. Remove --no-sandbox from its start script."


class SandboxCheck(NamedTuple):
    """The result of the check.

    Attributes:
        problem: Why no stranger's job would run, with the remedy; empty if they would.
        browser: Whether ``browser = true`` removes the problem.
    """

    problem: str = ""
    browser: bool = False

    def view(self) -> SandboxField:
        """Return the ``sandbox`` field of a command's JSON document."""
        return {"runs_jobs": not self.problem, **self._asdict()}


def check_sandbox(config: NodeConfig) -> SandboxCheck:
    """Start the sandbox that ``config`` selects, and try the browser's if that one is too weak."""
    if not config.slots:
        return SandboxCheck()
    from p2pfleet.node.machine import backend_for, in_tabs

    if HAS_NAMESPACES:
        try:
            native = _native_report()
        except P2pfleetError as error:
            return SandboxCheck(str(error))
        grade = native.capability.grade
        problem = f"its sandbox has grade {grade}: {native.reason} {native.advice}"
        if grade == "none":
            return SandboxCheck(problem)
        if grade in STRANGERS_GRADES and not in_tabs(config):
            return SandboxCheck()
    else:
        problem = "this system has no sandbox but a browser's, and node.toml has browser = false."
    if in_tabs(config):
        return SandboxCheck(_browser_problem(config) if backend_for(config).in_browser else "")
    if instead := _browser_problem(with_browser(config)):
        return SandboxCheck(f"{problem} A browser cannot take its place: {instead}")
    return SandboxCheck(problem, browser=True)


def native_grade() -> Grade:
    """Return the grade with which trusted publishers' models would run. Raises ``Ungraded``."""
    from p2pfleet.sandbox.pool import Ungraded

    try:
        return _native_report().capability.grade if HAS_NAMESPACES else "C"
    except Ungraded:
        raise
    except P2pfleetError:
        return "none"


def with_browser(config: NodeConfig) -> NodeConfig:
    """Return ``config`` with ``browser = true``."""
    return replace(config, devices=replace(config.devices, browser=True))


@functools.cache
def _native_report() -> SandboxReport:
    import trio

    from p2pfleet.sandbox import open_executors

    async def look() -> SandboxReport:
        # At normal priority, since the user waits for it.
        async with open_executors(volunteer=False) as executors:
            return executors.own.report

    return trio.run(look)


def _browser_problem(config: NodeConfig) -> str:
    from p2pfleet.node.tabs.own_browser import browser_obstacle

    obstacle = browser_obstacle(config)
    if obstacle is None:
        # What denies the node its namespaces mostly denies them to the browser too.
        return _try_browser() if HAS_NAMESPACES else ""
    # On Linux, an installed browser or a paired tab may not help, so that is not advised.
    return obstacle.message if HAS_NAMESPACES else str(obstacle)


@functools.cache
def _try_browser() -> str:
    """Start the browser as the node would; return why its tabs are not confined, if so."""
    import trio

    from p2pfleet.adapters.browser import run_chromium

    async def look(profile: Path) -> str:
        async with run_chromium(["about:blank"], profile, gpu=False):
            with trio.move_on_after(_RENDERER_S):
                while (confined := _renderer_confined()) is None:  # noqa: ASYNC110
                    await trio.sleep(0.1)
                return "" if confined else _NO_SANDBOX
        return f"no tab of the browser was seen in a sandbox within {_RENDERER_S:.0f} s."

    try:
        with (
            os_errors_explained(Path("a temporary folder")),
            tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder,
        ):
            return trio.run(look, Path(folder))
    except P2pfleetError as error:
        return str(error)


def _renderer_confined() -> bool | None:
    """Whether the browser's renderer has a PID namespace and a seccomp filter, if known yet."""
    import psutil

    def status(pid: int | str) -> dict[str, list[str]]:
        rows = (line.split() for line in Path(f"/proc/{pid}/status").read_text().splitlines())
        return {row[0]: row[1:] for row in rows}

    for child in psutil.Process().children(recursive=True):
        with suppress(OSError, KeyError, psutil.Error):
            command, theirs = " ".join(child.cmdline()), status(child.pid)
            if "--type=renderer" not in command:
                continue
            if "--no-sandbox" in command:
                return False
            nested = len(theirs["NSpid:"]) > len(status("self")["NSpid:"])
            if nested and theirs["Seccomp:"] == ["2"]:
                return True
    return None
