"""Fake a machine's size, terminal and service manager for the commands of a volunteer."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from p2pfleet.cli.main import cli
from p2pfleet.config.network_file import save_network
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.agreement import sandbox_check
from p2pfleet.node.project.description.files import sign_project
from p2pfleet.node.tabs.backend import BROWSER
from p2pfleet.ports.sandbox import SandboxReport
from p2pfleet.runtime.crypto.signing import Signer
from p2pfleet.system import Memory

Started = list[NodeConfig]
NO_LIMITS = '[energy]\nbased_on = "none"\n'


@pytest.fixture
def earnest(home: Path) -> Path:
    """A data folder on a network that is no testnet."""
    home.mkdir()
    save_network(home / "network.toml", NetworkFile(NetworkParameters("orchard")))
    return home


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> Started:
    """The nodes that ``run`` would have run."""
    found: Started = []
    monkeypatch.setattr(
        "p2pfleet.cli.node.run.run_node", lambda _, config, **__: found.append(config)
    )
    return found


def machine(monkeypatch: pytest.MonkeyPatch, cores: int, gib: int) -> None:
    for module in ("config.machine_share", "node.agreement.agreement_text", "doctor.machine"):
        monkeypatch.setattr(f"p2pfleet.{module}.usable_cores", lambda pid=0: cores)
        monkeypatch.setattr(f"p2pfleet.{module}.usable_memory", lambda pid=0: Memory(gib << 30, 0))


def used(config: NodeConfig) -> tuple[int, int]:
    return config.slots, config.units_memory_mb


TOOL = """#!/bin/sh
shift
echo "${0##*/} $*" >> "$CALLS"
case "$*" in *$FAILS*) echo "Access denied" >&2; exit 1;; esac
case "$1" in
enable-linger) : >"$CALLS.linger";;
disable-linger) /bin/rm "$CALLS.linger";;
show-user) [ -e "$CALLS.linger" ] && echo Linger=yes || echo Linger=no;;
esac
"""


def headless(monkeypatch: pytest.MonkeyPatch, home: Path) -> None:
    """Make this a login without a desktop, with an ordinary ``home``."""
    monkeypatch.setenv("HOME", str(home))
    for name in ("XDG_CURRENT_DESKTOP", "XDG_SESSION_TYPE"):
        monkeypatch.delenv(name, raising=False)


def project(folder: Path, **fields: Any) -> str:
    owner, fields = Signer(bytes(32)), {"name": "Birds", "page": "https://birds.invalid"} | fields
    sign_project(folder, NetworkParameters("birds", owner=owner.peer), owner, 1, **fields)
    return str(folder / "project.json")


@pytest.fixture
def terminal(home: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Run a command with these answers, on a machine that is not in a car."""
    monkeypatch.setattr("p2pfleet.cli.project.join.ask_profile", lambda _: "volunteer")
    for module in ("project.join", "node.agreement"):
        monkeypatch.setattr(f"p2pfleet.cli.{module}.can_ask", lambda _: True)
    return lambda answers, *args: CliRunner().invoke(cli, list(map(str, args)), input=answers)


def sandbox(monkeypatch: pytest.MonkeyPatch, grade: Any, browser_problem: str = "") -> None:
    report = SandboxReport(Capability(grade, b"", "1.0"), (), "no Landlock.", "", BROWSER)
    monkeypatch.setattr(sandbox_check, "_native_report", lambda: report)
    monkeypatch.setattr(sandbox_check, "_browser_problem", lambda _: browser_problem)


def printed(text: str, start: str) -> list[str]:
    """Return the arguments of the command in ``text`` that begins with ``start``."""
    found = re.search(rf"p2pfleet ({start}.*?)(?:   |$)", text, re.MULTILINE)
    assert found, text
    return shlex.split(found[1])
