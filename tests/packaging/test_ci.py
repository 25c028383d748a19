"""Test the selection and order of tests in CI, and the Makefile on machines that lack a tool."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support.tiers import long_except

CHECKOUT = Path(__file__).parents[2]
KEPT = "tests/bench/results/durations.json"


def _run(
    folder: Path, *command: str | Path, **environment: str
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command,
        cwd=folder,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )


@pytest.fixture
def suite(tmp_path: Path) -> Path:
    """A test suite of our layout with a test that skips itself, which runs as ours does."""
    shutil.copy(CHECKOUT / "pyproject.toml", tmp_path)
    (tmp_path / "tests").mkdir()
    for name in ("__init__.py", "conftest.py", "durations.py", "timeouts.py"):
        shutil.copy(CHECKOUT / "tests" / name, tmp_path / "tests")
    shutil.copytree(CHECKOUT / "tests" / "foreground", tmp_path / "tests" / "foreground")
    for folder in ("e2e", "packaging", "bench", "adapters", "core"):
        (tmp_path / "tests" / folder).mkdir()
        source = f"def test_{folder}():\n    assert True\n"
        (tmp_path / "tests" / folder / f"test_in_{folder}.py").write_text(source)
    (tmp_path / KEPT).parent.mkdir()
    (tmp_path / KEPT).write_text("{}")
    source = 'import pytest\n\ndef test_wants():\n    pytest.skip("no mosquitto")\n'
    (tmp_path / "tests" / "core" / "test_skips.py").write_text(source)
    return tmp_path


def test_quick_folders_run_first_and_no_folder_is_left_out(suite: Path) -> None:
    done = _run(
        suite, sys.executable, "-m", "pytest", "--collect-only", "-q", "-p", "no:cacheprovider"
    )

    order = [line.split("/")[1] for line in done.stdout.splitlines() if "::" in line]
    assert order == ["core", "core", "adapters", "bench", "packaging", "e2e"]


def test_workers_begin_with_the_slowest_files_of_the_kept_run_then_the_slow_folders(
    suite: Path,
) -> None:
    last_run = {
        "quick": {"tests/core/test_in_core.py": 19.0, "tests/core/test_skips.py": 0.1},
        "waiting": {"tests/bench/test_in_bench.py": 30.0},
        "simulated": {"tests/removed/test_removed.py": 90.0},
        "rest": {"tests/adapters/test_in_adapters.py": 60.0},
    }
    refused = _run(suite, sys.executable, "-m", "tests.durations")
    assert (refused.returncode, (suite / KEPT).read_text()) == (1, "{}")
    assert "make test-all" in refused.stderr
    (suite / "build" / "durations").mkdir(parents=True)
    for group, files in last_run.items():
        record = json.dumps({"seconds": 100.0, "files": files})
        (suite / "build" / "durations" / f"{group}.json").write_text(record)

    assert _run(suite, sys.executable, "-m", "tests.durations").returncode == 0
    workers = ("-n", "1", "--dist", "loadfile", "--no-loadscope-reorder")
    done = _run(suite, sys.executable, "-m", "pytest", *workers, "-v", "-p", "no:cacheprovider")

    order = [line.split("/")[1] for line in done.stdout.splitlines() if line.startswith("[gw0]")]
    assert order == ["adapters", "bench", "e2e", "packaging", "core", "core"]


def test_a_skip_passes_at_a_desk_and_fails_in_ci(suite: Path) -> None:
    desk = _run(suite, sys.executable, "-m", "pytest", "-p", "no:cacheprovider")
    ci = _run(suite, sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "--forbid-skips")

    assert desk.returncode == 0, desk.stdout
    assert ci.returncode == 1, ci.stdout
    assert "skipped tests are forbidden here" in ci.stdout
    assert "no mosquitto" in ci.stdout


HANGING = """
import pathlib, subprocess, sys, time
import pytest, trio

@pytest.mark.timeout(1)
def test_hangs_in_trio():
    async def hang():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
    trio.run(hang)

@pytest.mark.timeout(3)
def test_hangs_with_a_child():
    child = subprocess.Popen(["sleep", "600"], start_new_session=True)
    pathlib.Path("child").write_text(str(child.pid))
    time.sleep(600)

def test_trio_still_works():
    trio.run(trio.lowlevel.checkpoint)
"""


@pytest.mark.parametrize("workers", long_except(["0", "1"], "1"))
def test_a_test_that_hangs_fails_alone_and_leaves_no_process(suite: Path, workers: str) -> None:
    (suite / "tests" / "core" / "test_hanging.py").write_text(HANGING)

    done = _run(suite, sys.executable, "-m", "pytest", "-n", workers, "tests/core/test_hanging.py")

    assert "2 failed, 1 passed" in done.stdout
    assert "TimeoutError: the test took more than 1 s" in done.stdout
    with contextlib.suppress(psutil.NoSuchProcess):
        assert psutil.Process(int((suite / "child").read_text())).status() == psutil.STATUS_ZOMBIE


DRAWING = """
import os
from hypothesis import given, strategies

if "CONSTANTS" in os.environ:
    import constants

@given(strategies.lists(strategies.integers(), min_size=10))
def test_draws(numbers):
    with open("drawn", "a") as file:
        print(numbers, file=file)
"""


@pytest.mark.long
def test_hypothesis_draws_the_same_examples_unless_fresh_ones_are_asked_for(suite: Path) -> None:
    (suite / "tests" / "core" / "test_drawing.py").write_text(DRAWING)
    (suite / "constants.py").write_text(f"NUMBERS = {list(range(1000, 2000))}")

    def drawn(*options: str, **environment: str) -> str:
        (suite / "drawn").write_text("")
        _run(suite, sys.executable, "-m", "pytest", "-m", "hypothesis", *options, **environment)
        return (suite / "drawn").read_text()

    first = drawn()
    assert first
    assert drawn(CONSTANTS="1") == first
    assert drawn("--hypothesis-profile", "fresh") not in ("", first)


def test_a_group_prints_and_records_its_slowest_files(suite: Path) -> None:
    slow = "tests/core/test_slow.py"
    (suite / slow).write_text("import time\n\ndef test_slow():\n    time.sleep(0.3)\n")

    done = _run(suite, sys.executable, "-m", "pytest", "-n", "1", "--group", "all")

    record = json.loads((suite / "build" / "durations" / "all.json").read_text())
    assert len(record["files"]) == 7
    assert record["seconds"] >= record["files"][slow] >= 0.3
    assert list(record["files"].values()) == sorted(record["files"].values(), reverse=True)
    assert f"{record['files'][slow]} s  {slow}" in done.stdout


@pytest.mark.long
def test_limits_on_real_time_count_only_when_they_are_asked_for(suite: Path) -> None:
    (suite / "tests" / "core" / "test_late.py").write_text(
        "def test(latency):\n    latency(2, 1)\n"
    )

    assert _run(suite, sys.executable, "-m", "pytest").returncode == 0
    assert " 1 failed in " in _run(suite, sys.executable, "-m", "pytest", "--latency").stdout


def test_ci_runs_make_test_and_forbids_skips(tmp_path: Path) -> None:
    script = tmp_path / ".ci" / "run"
    script.parent.mkdir()
    shutil.copy(CHECKOUT / ".ci" / "run", script)
    make = tmp_path / "bin" / "make"
    make.parent.mkdir()
    make.write_text('#!/bin/sh\necho "make in $PWD: $*"\nexit 7\n')
    make.chmod(0o755)
    make.with_name("apt-get").symlink_to(shutil.which("true") or "")
    path = f"{make.parent}:{os.environ['PATH']}"

    ci = _run(tmp_path / "bin", "bash", script, CI="true", PATH=path)
    desk = _run(tmp_path / "bin", "bash", script, CI="", PATH=path)

    assert os.access(CHECKOUT / ".ci" / "run", os.X_OK)
    assert f"make in {tmp_path}: test test-rest ARGS=--forbid-skips\n" in ci.stdout
    assert desk.stdout == f"make in {tmp_path}: test test-rest\n"
    assert (ci.returncode, desk.returncode) == (7, 7)


def test_a_machine_without_a_python_is_told_what_to_install(tmp_path: Path) -> None:
    if shutil.which("make") is None:
        pytest.skip("make is not installed")
    for name in ("Makefile", ".python-version"):
        shutil.copy(CHECKOUT / name, tmp_path)
    (tmp_path / "requirements").mkdir()
    shutil.copy(CHECKOUT / "requirements" / "build.txt", tmp_path / "requirements")

    done = _run(tmp_path, "make", "PYTHON=no-such-python", "setup")

    assert done.returncode != 0
    assert "No Python was found" in done.stderr
    assert "make PYTHON=" in done.stderr
    assert not (tmp_path / ".venv").exists()


@pytest.mark.skipif(shutil.which("make") is None, reason="needs make")
def test_only_an_installation_gets_the_prefix(tmp_path: Path, monkeypatch) -> None:
    """A test that inherited it would install into the developer's own home folder."""
    for name in ("PREFIX", "MAKEFLAGS"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / "install.py").write_text("import sys; print(sys.argv[2])")
    (tmp_path / "Makefile").write_text(f"include {CHECKOUT}/Makefile\nother: ; @echo $$PREFIX\n")

    def prefix(*words: str, **variables: str) -> str:
        make = "make", "-s", f"PYTHON={sys.executable}"
        return _run(tmp_path, *make, *words, HOME="/ana", **variables).stdout

    assert prefix("install") == prefix("uninstall") == "/ana/.local\n"
    assert prefix("install", "PREFIX=/a b") == prefix("install", PREFIX="/a b") == "/a b\n"
    assert prefix("other") == "\n"
