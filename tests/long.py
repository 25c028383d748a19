"""Run the long tests, and the property tests with fresh examples: ``make long MINUTES=60``.

Failed tests come first, then those that never ran, then the stalest. The record is written before
and after each test, so the next run resumes however this one ends.
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from functools import cache
from typing import NamedTuple

import pytest

from tests import timeouts
from tests.durations import KEPT, ROOT

RECORD = KEPT.with_name("long.json")
OVERTIME = 1.25
"""A test that still runs at this multiple of the budget is interrupted."""


class Run(NamedTuple):
    """A test's last run. If it was interrupted, ``seconds`` is a lower bound."""

    result: str = "never run"
    commit: str = ""
    date: str = ""
    seconds: float = 0


def load() -> dict[str, Run]:
    try:
        files = json.loads(RECORD.read_text()) if RECORD.exists() else {}
        return {f"{file}::{name}": Run(*run) for file in files for name, run in files[file].items()}
    except (ValueError, TypeError, AttributeError) as error:
        raise pytest.UsageError(f"{RECORD} is damaged ({error}). Restore it with git.") from None


def save(runs: dict[str, Run]) -> None:
    """Write one line for each test, so that git can merge two records."""
    files: dict[str, list[str]] = {}
    for test, run in sorted(runs.items()):
        file, _, name = test.partition("::")
        files.setdefault(file, []).append(f" {json.dumps(name)}: {json.dumps(run)}")
    blocks = (f'"{file}": {{\n' + ",\n".join(lines) + "\n}" for file, lines in files.items())
    fresh = RECORD.with_suffix(f".{os.getpid()}")
    fresh.write_text("{\n" + ",\n".join(blocks) + "\n}\n")
    fresh.replace(RECORD)


def git(*arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False)
    return done.stdout.decode().strip()


class _Next:
    """Stands in for the next test, which is chosen only when the current one is torn down.

    pytest asks it which fixtures to keep. By then, the time that is left is known.
    """

    def __init__(self, choose: Callable[[], pytest.Item | None]) -> None:
        self.item = cache(choose)

    def __bool__(self) -> bool:
        return self.item() is not None

    def __getattr__(self, name: str) -> object:
        return getattr(self.item(), name)


class LongRun:
    """The plugin that orders, limits and records a run. ``whole``: it selects all tests."""

    def __init__(self, budget_s: float = math.inf, whole: bool = False) -> None:
        self._budget_s, self._whole = budget_s, whole
        changed = git("status", "--porcelain", "-uno", "--", ".", f":(exclude){RECORD.parent}")
        self._commit = git("rev-parse", "--short", "HEAD") + ("-dirty" if changed else "")
        self._runs: dict[str, Run] = {}
        self._ran: list[str] = []
        self._outcomes: set[str] = set()
        self._deadline = math.inf

    def pytest_configure(self, config: pytest.Config) -> None:
        if config.getoption("numprocesses", None):
            raise pytest.UsageError("The long tests run one at a time. Leave out -n.")

    def pytest_runtestloop(self, session: pytest.Session) -> bool | None:
        if session.testsfailed or session.config.option.collectonly:
            return None
        known = load()
        self._runs = {item.nodeid: known.get(item.nodeid, Run()) for item in session.items}
        if self._whole:  # forget renamed and deleted tests
            save({test: run for test, run in known.items() if test in self._runs})
        waiting, began = sorted(session.items, key=self._urgency), time.monotonic()
        self._deadline = session.stash[timeouts.DEADLINE] = began + self._budget_s * OVERTIME

        def choose() -> pytest.Item | None:
            """Take the most urgent test whose last time fits the time that is really left."""
            left_s = began + self._budget_s - time.monotonic()
            found = next((one for one in waiting if self._runs[one.nodeid].seconds <= left_s), None)
            if found is not None:
                waiting.remove(found)
            return found

        item = choose()
        while item is not None and not (session.shouldstop or session.shouldfail):
            self._run(item, following := _Next(choose))
            item = following.item()
        if waiting:
            session.shouldstop = session.shouldstop or "The time is up. Run it again to go on."
        return True

    def _urgency(self, item: pytest.Item) -> tuple[bool, str, bool]:
        run = self._runs[item.nodeid]
        return run.result != "failed", run.date, run.result != "interrupted"

    def _run(self, item: pytest.Item, following: _Next) -> None:
        test, before = item.nodeid, self._runs[item.nodeid]
        began, now = time.monotonic(), datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")

        def record() -> None:
            results = (one for one in ("failed", "skipped", "passed") if one in self._outcomes)
            result, seconds = next(results, "interrupted"), round(time.monotonic() - began, 1)
            # It keeps its turn only once, or a test that kills pytest would block all others.
            again = result == "interrupted" != before.result
            run = Run(result, self._commit, before.date if again else now, seconds)
            if result in ("skipped", "interrupted"):
                run = before if before.result == "failed" else run
                run = run._replace(seconds=max(seconds, before.seconds))
            self._runs[test] = run
            save(load() | {test: run})  # another run may have written meanwhile

        self._outcomes.clear()
        self._ran.append(test)
        record()
        try:
            item.ihook.pytest_runtest_protocol(item=item, nextitem=following)
        except BaseException:
            self._outcomes.discard("passed")
            raise
        finally:
            record()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        cut_off = report.skipped and time.monotonic() >= self._deadline
        if not cut_off and (report.when == "call" or not report.passed):
            self._outcomes.add(report.outcome)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if not session.exitstatus and any(run.result == "failed" for run in self._runs.values()):
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        runs, say = self._runs, terminalreporter.line
        if not runs:
            return

        def by_file(tests: list[str]) -> dict[str, list[Run]]:
            files: dict[str, list[Run]] = {}
            for test in tests:
                files.setdefault(test.partition("::")[0], []).append(runs[test])
            return files

        def counted(some: list[Run]) -> str:
            counts = Counter(run.result for run in some)
            return ", ".join(f"{count} {result}" for result, count in sorted(counts.items()))

        terminalreporter.section(f"ran {len(self._ran)} of {len(runs)} selected tests")
        for file, some in by_file(self._ran).items():
            say(f"{sum(run.seconds for run in some):7.0f} s  {file}: {counted(some)}")
        terminalreporter.section(f"the record: {counted(list(runs.values()))}")
        for file, some in by_file([test for test in runs if runs[test] == Run()]).items():
            say(f"never run: {len(some)} in {file}")
        for test, run in runs.items():
            if run.result not in ("passed", "never run"):
                say(f"{run.result} at {run.commit}: {test}")
            if run.seconds > self._budget_s:
                say(f"needs MINUTES={math.ceil(run.seconds / 60)} or more: {test}")
        if passed := [(run.date, run.commit) for run in runs.values() if run.result == "passed"]:
            say("The oldest pass is from {}, at {}.".format(*min(passed)))
        say(f"Commit {RECORD.relative_to(ROOT)}.")


def main(minutes: str = "", *arguments: str) -> int:
    try:
        budget_s = float(minutes or "inf") * 60
    except ValueError:
        budget_s = 0
    if not budget_s > 0:
        sys.exit(f"MINUTES must be a number above 0, as in MINUTES=60, but it is {minutes!r}.")
    selection = ["-m", "long or hypothesis", "--hypothesis-profile", "fresh"]
    return pytest.main([*selection, *arguments], [LongRun(budget_s, whole=not arguments)])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
