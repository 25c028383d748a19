"""Record how long each test file takes, and print the slowest files after the run."""

from __future__ import annotations

import json
import time
from collections import Counter

import pytest


class Durations:
    """The plugin behind ``--group NAME``; it writes ``build/durations/NAME.json``."""

    def __init__(self, group: str, shown: int) -> None:
        self._group = group
        self._shown = shown
        self._began = time.monotonic()
        self._files: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._files[report.nodeid.partition("::")[0]] += report.duration

    def pytest_terminal_summary(
        self, terminalreporter: pytest.TerminalReporter, config: pytest.Config
    ) -> None:
        seconds = round(time.monotonic() - self._began, 1)
        files = {name: round(took, 1) for name, took in self._files.most_common()}
        record = config.rootpath / "build" / "durations" / f"{self._group}.json"
        record.parent.mkdir(parents=True, exist_ok=True)
        record.write_text(json.dumps({"seconds": seconds, "files": files}, indent=1) + "\n")
        terminalreporter.section(f"group {self._group}: {seconds:.0f} s; its slowest files")
        for name, took in list(files.items())[: self._shown]:
            terminalreporter.line(f"{took:7.1f} s  {name}")
