"""Settings for all tests: their order, timeouts, durations, and no skips in CI."""

from __future__ import annotations

import functools
import gc
import os
import secrets
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Generator
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

# Sets the environment that onnxruntime reads when it is imported.
import p2pfleet
from p2pfleet.local import cache
from tests import timeouts
from tests.durations import Durations, slow_files
from tests.foreground import sitecustomize  # noqa: F401 - for nodes in this process

assert p2pfleet.__version__
pytest.register_assert_rewrite("tests.support")

import p2pfleet.adapters.network  # noqa: E402 - for tests that import libp2p first

# Started in the background by a shell, this process ignores SIGINT, and so would those it starts.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Simulations and Hypothesis allocate many objects that reference counting frees.
gc.set_threshold(50_000, 10, 10)

# No test may fail by chance or because the machine is busy. `make long` draws fresh examples.
settings.register_profile(
    "repeatable",
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize=True,
    database=None,
)
settings.register_profile(
    "fresh", settings.get_profile("repeatable"), derandomize=False, print_blob=True
)
settings.load_profile("repeatable")

TESTS = Path(__file__).parent

# Nodes that tests start compute at normal priority.
os.environ["PYTHONPATH"] = os.pathsep.join(
    filter(None, [os.environ.get("PYTHONPATH"), str(TESTS / "foreground")])
)

# What takes longest comes last; folders that neither line names run in between.
QUICK = ("core", "properties", "spec", "adapters", "models", "sandbox", "tables")
SLOW = ("packaging", "e2e")

FORKING = (TESTS / "e2e", TESTS / "reuse")
"""Folders whose files share one fork server."""

KEPT = pytest.StashKey[Path]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--forbid-skips",
        action="store_true",
        help="fail when a test was skipped (CI installs whatever a test may want)",
    )
    parser.addoption("--group", help="record the time of each file under this name")
    parser.addoption(
        "--latency",
        action="store_true",
        help="run only the tests with limits on real time, and enforce those (on a quiet machine)",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(timeouts)
    config.stash[KEPT] = Path(tempfile.mkdtemp(prefix="kept-"))
    os.environ["P2PFLEET_TEST_RECORDS"] = str(config.stash[KEPT])
    config.add_cleanup(lambda: shutil.rmtree(config.stash[KEPT], ignore_errors=True))
    if (group := config.getoption("--group")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Durations(group, 30 if os.environ.get("CI") else 10))


@pytest.fixture
def latency(request: pytest.FixtureRequest) -> Callable[[float, float], None]:
    """Give ``latency(seconds, limit_s)``, a limit on real time that only ``--latency`` enforces."""

    def check(seconds: float, limit_s: float) -> None:
        if request.config.getoption("--latency"):
            assert seconds < limit_s

    return check


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let each parallel worker begin elsewhere, so that only one of them compiles a test file."""
    report = yield
    worker = getattr(collector.config, "workerinput", None)
    if worker and all(isinstance(one, pytest.File | pytest.Directory) for one in report.result):
        found, workers = report.result, worker["workercount"]
        first = len(found) * (int(worker["workerid"].removeprefix("gw")) % workers) // workers
        report.result = found[first:] + found[:first]
    return report


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--latency"):
        items[:] = [item for item in items if "latency" in getattr(item, "fixturenames", ())]
    if hasattr(config, "workerinput"):
        # Parallel workers begin with the slowest files, so that they end together.
        slow = slow_files()
        items.sort(key=lambda item: (-slow.get(item.path, 0), -_rank(item.path), item.path.parts))
    else:
        items.sort(key=lambda item: _rank(item.path))


def pytest_collection_finish() -> None:
    """Keep the collector off the imported modules and the collected tests."""
    gc.freeze()


def pytest_sessionstart() -> None:
    if settings().derandomize:
        # Hypothesis also draws the constants of whichever modules are imported, so its examples
        # would depend on what a worker ran before. There is no setting for this.
        providers._get_local_constants = lambda: providers._local_constants


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Give each test, with the fixtures of any scope that it starts, its own kept folders."""
    home = item.config.stash[KEPT] / secrets.token_hex(4)
    os.environ[cache.HOME_VARIABLE] = str(home)
    try:
        return (yield)
    finally:
        with suppress(OSError), cache.surveyed(home) as (idle, _):
            for folder in idle:
                folder.delete()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """End the fork server of ``FORKING`` before other tests, which count child processes."""
    try:
        return (yield)
    finally:
        local = sys.modules.get("tests.e2e.local")
        needed = nextitem and (
            nextitem.path == item.path or any(map(nextitem.path.is_relative_to, FORKING))
        )
        if local is not None and not needed:
            local.STARTER.end()


@functools.cache
def _rank(file: Path) -> int:
    folder = file.relative_to(TESTS).parts[0] if file.is_relative_to(TESTS) else ""
    if folder in QUICK:
        return QUICK.index(folder)
    return len(QUICK) + (1 + SLOW.index(folder) if folder in SLOW else 0)


def _skipped(config: pytest.Config) -> int:
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    return len(reporter.stats.get("skipped", [])) if reporter is not None else 0


@pytest.hookimpl(tryfirst=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    if (
        session.config.getoption("--forbid-skips")
        and _skipped(session.config)
        and session.exitstatus == pytest.ExitCode.OK
    ):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if config.getoption("--forbid-skips") and _skipped(config):
        terminalreporter.section("skipped tests are forbidden here")
        terminalreporter.line("Add what they need to .ci/run or tests/fetch.py.")
