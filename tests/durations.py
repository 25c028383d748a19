"""Record how long each test file takes, and keep the times of one whole run in the repository.

    python -m tests.durations    keep the times of the last `make test-all`

Parallel workers start with the files that are slowest in the kept times.
"""

from __future__ import annotations

import json
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
LAST_RUN = ROOT / "build" / "durations"
KEPT = ROOT / "tests" / "bench" / "results" / "durations.json"
GROUPS = ("quick", "waiting", "simulated", "rest")
SLOW_S = 20
"""Quicker files stay in the order of their folders, so that ``tests/e2e`` keeps its fork server."""


def slow_files() -> dict[Path, float]:
    """Return the kept seconds of each file that took at least ``SLOW_S``."""
    groups = json.loads(KEPT.read_text()).values()
    files = (file for group in groups for file in group["files"].items())
    return {ROOT / name: took for name, took in files if took >= SLOW_S}


class Durations:
    """The plugin behind ``--group NAME``; it writes ``build/durations/NAME.json``."""

    def __init__(self, group: str, shown: int) -> None:
        self._group = group
        self._shown = shown
        self._began = time.monotonic()
        self._files: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._files[report.nodeid.partition("::")[0]] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        seconds = round(time.monotonic() - self._began, 1)
        files = {name: round(took, 1) for name, took in self._files.most_common()}
        LAST_RUN.mkdir(parents=True, exist_ok=True)
        record = json.dumps({"seconds": seconds, "files": files}, indent=1)
        (LAST_RUN / f"{self._group}.json").write_text(record + "\n")
        terminalreporter.section(f"group {self._group}: {seconds:.0f} s; its slowest files")
        for name, took in list(files.items())[: self._shown]:
            terminalreporter.line(f"{took:7.1f} s  {name}")


def keep() -> None:
    """Copy the last times of CI's groups to ``KEPT``, without files of under a second."""
    groups = {}
    for name in GROUPS:
        record = LAST_RUN / f"{name}.json"
        if not record.exists():
            sys.exit(f"{record} is missing. Run `make test-all` first.")
        group = groups[name] = json.loads(record.read_text())
        group["files"] = {file: took for file, took in group["files"].items() if took >= 1}
        print(f"{name}: {group['seconds']:.0f} s")
    KEPT.write_text(json.dumps(groups, indent=1) + "\n")


if __name__ == "__main__":
    keep()
