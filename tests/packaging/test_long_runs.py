"""``make long`` and ``make release-check``, on a toy suite whose tests advance a fake clock."""

from __future__ import annotations

import itertools
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import long, release_check
from tests.compat.releases import PREVIOUS

CONFTEST = """
import datetime, os, signal, time, types, pytest
from tests import long, timeouts

clock = [0]
long.time = types.SimpleNamespace(monotonic=lambda: time.monotonic() + clock[0])
# The record's dates are whole seconds, and several runs of the toy may start within one.
later = datetime.timedelta(days=int(os.environ["TOY_DAY"]))
long.datetime = types.SimpleNamespace(now=lambda zone: datetime.datetime.now(zone) + later)

def pytest_addoption(parser):
    parser.addoption("--hypothesis-profile")
    parser.addoption("--forbid-skips", action="store_true")

def pytest_configure(config):
    config.pluginmanager.register(timeouts)

def pytest_runtest_teardown(nextitem):
    assert not nextitem or nextitem.path.exists()  # as our own conftest.py reads it

@pytest.fixture
def act(request):
    def act(name):
        with open("ran", "a") as file:
            file.write(name)
        clock[0] += 60
        exec(os.environ.get(f"TOY_{name}", ""), globals() | {"request": request})
    return act
"""
TOY = """
import pytest

@pytest.mark.long
@pytest.mark.parametrize("name", {})
def test(act, name):
    act(name)
"""
KILL, CTRL_C = "os._exit(9)", "signal.raise_signal(signal.SIGINT)"


class Toy:
    """The tests a, b and c are in one file, and d in another. Each takes a minute."""

    def __init__(self, root: Path) -> None:
        self.root, self.record = root, root / long.RECORD.relative_to(long.ROOT)
        self.record.parent.mkdir(parents=True)
        self._days = itertools.count()
        for name in ("__init__.py", "long.py", "durations.py", "timeouts.py"):
            shutil.copy(long.ROOT / "tests" / name, root / "tests")
        (root / "pytest.ini").write_text("[pytest]\nmarkers = long\ntestpaths = tests")
        (root / "tests/conftest.py").write_text(CONFTEST)
        (root / "tests/test_1.py").write_text(TOY.format(list("abc")))
        (root / "tests/test_2.py").write_text(TOY.format(["d"]))

    def run(self, *arguments: str, main="from tests.long import main", **acts) -> tuple[str, int]:
        """Return the names of the tests that started, and the exit code."""
        (self.root / "ran").write_text("")
        variables = {f"TOY_{name}": act for name, act in acts.items()}
        variables["TOY_DAY"] = str(next(self._days))
        done = subprocess.run(
            [sys.executable, "-c", f"{main}; raise SystemExit(main(*{arguments}))"],
            env=os.environ | variables | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
            cwd=self.root, capture_output=True, text=True, check=False,
        )  # fmt: skip
        self.said = done.stdout + done.stderr
        return (self.root / "ran").read_text(), done.returncode

    def results(self) -> dict[str, str]:
        files = json.loads(self.record.read_text()).values()
        return {name[5:-1]: run[0] for file in files for name, run in file.items()}


@pytest.fixture
def toy(tmp_path: Path) -> Toy:
    return Toy(tmp_path)


def test_a_run_keeps_to_its_time_and_the_next_goes_on_inside_the_file(toy):
    assert toy.run("2", b="assert False") == ("ab", 1)
    assert "test_1.py: 1 failed, 1 passed" in toy.said
    assert "never run: 1 in tests/test_2.py" in toy.said
    assert toy.run("3") == ("bcd", 0)


def test_only_a_test_that_ran_to_its_end_has_passed(toy):
    acts = {"a": "pytest.skip()", "b": "request.addfinalizer(lambda: 1 / 0)"}
    assert toy.run("", "-k", "not [c]", d=f"request.addfinalizer(lambda: {CTRL_C})", **acts)[1] == 2
    assert toy.results() == {"a": "skipped", "b": "failed", "d": "interrupted"}


def test_the_commit_is_called_dirty_for_changed_code_but_not_for_changed_results(toy):
    def commit_of(name):
        toy.run("", "-k", f"[{name}]")
        return json.loads(toy.record.read_text())["tests/test_1.py"][f"test[{name}]"][1]

    toy.record.write_text("{}")
    git = ["git", "-C", toy.root, "-c", "user.name=toy", "-c", "user.email=toy@example.org"]
    for step in (["init"], ["add", "."], ["commit", "-m", "Toy", "--no-gpg-sign"]):
        subprocess.run([*git, *step], capture_output=True, check=True)
    head = commit_of("a")
    assert commit_of("b") == head
    (toy.root / "tests/test_2.py").write_text("")
    assert commit_of("c") == f"{head}-dirty"


def test_the_stalest_run_first_and_one_beyond_the_budget_is_named(toy):
    runs = {"a": ("2003", 60), "b": ("2002", 60), "c": ("2001", 600), "renamed": ("2000", 1)}
    file = {f"test[{name}]": ["passed", "abc", *run] for name, run in runs.items()}
    toy.record.write_text(json.dumps({"tests/test_1.py": file}))
    assert toy.run("2.9") == ("db", 0)
    assert "needs MINUTES=10 or more: tests/test_1.py::test[c]" in toy.said
    assert sorted(toy.results()) == list("abcd")


def test_a_machine_that_is_faster_or_slower_than_the_record_uses_its_minutes(toy):
    def recorded(*seconds):
        runs = zip("abcd", seconds, strict=True)
        tests = {f"test[{name}]": ["passed", "abc", f"200{name}", took] for name, took in runs}
        last = {"test[d]": tests.pop("test[d]")}
        toy.record.write_text(json.dumps({"tests/test_1.py": tests, "tests/test_2.py": last}))

    recorded(150, 150, 150, 150)
    assert toy.run("5") == ("abc", 0)
    recorded(1, 150, 1, 1)
    assert toy.run("2.9") == ("acd", 0)


@pytest.mark.long
@pytest.mark.parametrize("end", [KILL, CTRL_C], ids=["kill", "Ctrl-C"])
def test_an_interrupted_test_is_next_but_cannot_block_the_others(toy, end):
    assert toy.run(b=end)[0] == "ab"
    assert toy.results() == {"a": "passed", "b": "interrupted"}
    assert [toy.run(b=end)[0] for _ in range(2)] == ["b", "cdab"]


@pytest.mark.long
def test_a_failure_stays_until_the_test_passes(toy):
    assert toy.run(c="assert False") == ("abcd", 1)
    assert toy.run("", "tests/test_2.py") == ("d", 0)
    assert toy.run("1.9", c="pytest.skip()") == ("c", 1)
    assert toy.run("1.9") == ("c", 0)


@pytest.mark.long
def test_a_new_test_that_outlasts_the_budget_is_interrupted_and_then_left_out(toy):
    assert toy.run("0.05", a="time.sleep(600)") == ("a", 0)
    assert toy.results() == {"a": "interrupted"}
    assert toy.run("0.05") == ("b", 0)
    assert "or more: tests/test_1.py::test[a]" in toy.said


@pytest.mark.long
def test_a_damaged_record_or_test_file_runs_nothing(toy):
    toy.record.write_text("<<<<<<< HEAD")
    assert toy.run() == ("", 4)
    assert "long.json is damaged" in toy.said
    toy.record.unlink()
    (toy.root / "tests/test_2.py").write_text("import gone")
    assert toy.run() == ("", 2)


@pytest.mark.parametrize("minutes", ["0", "-5", "1h", "1,5", "nan", " "])
def test_bad_minutes_are_refused(minutes):
    with pytest.raises(SystemExit, match="MINUTES must be a number above 0"):
        long.main(minutes)


@pytest.mark.long
def test_the_release_check_names_what_is_missing_first_and_records_what_it_runs(toy):
    (toy.root / "tests/compat").mkdir()
    for name in ("tests/release_check.py", "tests/compat/releases.py"):
        shutil.copy(long.ROOT / name, toy.root / name)
    for name in ("pyproject.toml", "CHANGELOG.md"):
        shutil.copy(long.ROOT / name, toy.root)
    main = "import tests.release_check as r; r.missing_downloads = list; main = r.main"
    old, source = toy.root / "tests/test_old.py", TOY.format(["0.1.0", PREVIOUS])
    old.write_text(source + "pytestmark = pytest.mark.skipif(True, reason='wants pebble')")
    assert toy.run(main=main) == ("", 4)
    assert "test_old.py: wants pebble" in toy.said
    assert "no long test has tests/e2e/test_tutorial.py" in toy.said

    old.write_text(source)
    main += "; r.CHOSEN = ('tests/test_2.py',)"
    assert toy.run(main=main, d="assert request.config.option.forbid_skips") == (f"d{PREVIOUS}", 0)
    assert toy.results() == {"d": "passed", PREVIOUS: "passed"}

    (toy.root / "CHANGELOG.md").write_text("## [0.0.1]")
    assert toy.run(main=main) == ("", 1)


def test_the_tests_of_the_release_check_exist():
    for file, _, name in (one.partition("::") for one in release_check.CHOSEN):
        assert f"def {name}" in (long.ROOT / file).read_text("utf-8")


@pytest.mark.parametrize(
    ("version", "packaged", "heading", "agree"),
    [
        ("1.2.0", "1.2.0", "[1.2.0] - 2030-01-01", True),
        ("1.2.0.dev0", "1.2.0.dev0", "[Unreleased]", True),
        ("1.2.0.dev0", "1.2.0.dev0", "[1.2.0]", False),
        ("1.2.0", "1.2.0", "[Unreleased]", False),
        ("1.1.0", "1.1.0", "[1.2.0]", False),
        ("1.2.0", "1.2.0.dev0", "[1.2.0]", False),
    ],
)
def test_the_version_must_agree_with_the_changelog(tmp_path, version, packaged, heading, agree):
    (tmp_path / "pyproject.toml").write_text(f'[project]\nversion = "{packaged}"')
    (tmp_path / "CHANGELOG.md").write_text(f"# Changelog\n\n## {heading}\n\n## [1.1.0]\n")
    assert any(release_check.version_problems(tmp_path, version)) != agree
