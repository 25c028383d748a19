"""Only ``p2pfleet.system`` knows the platform, and the package's types hold on every one."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
# The native sandbox, the emulated network and a desktop's idle time. No other system runs them.
LINUX_ONLY = re.compile(
    r"p2pfleet/(adapters/telemetry/sensors/(idle|wayland|x11)\.|"
    r"testnet/netns/|local/fork_server|cli/node/systemd_unit|sandbox/"
    r"(arena|fork_server|forked_child|images|inside/"
    r"(child|escapes|kernel|lockdown|merging|namespaces|self_test|server)))"
)
PLATFORM_TEST = re.compile(
    r"sys\.platform|os\.name\b|platform\.system\(|(has|get)attr\((os|signal|socket|time),"
)
# These exist on Windows, but translate line ends, ignore modes, or interrupt another process.
UNPORTABLE = re.compile(r"os\.open\((?!os\.devnull)|os\.fsync\(|os\.kill\(|st_mode & |SO_REUSEADDR")


def matches(pattern, exempt):
    return [
        f"{name}: {line.strip()}"
        for file in sorted((ROOT / "p2pfleet").rglob("*.py"))
        if not exempt(name := file.relative_to(ROOT).as_posix()) and "p2pfleet/system/" not in name
        for line in file.read_text("utf-8").splitlines()
        if pattern.search(line)
    ]


def test_no_other_package_tests_the_platform():
    # The installer, and what runs inside the sandbox, can import nothing else of ours.
    assert (
        matches(PLATFORM_TEST, re.compile("/sandbox/inside/|^p2pfleet/installation/").search) == []
    )


def test_portable_code_makes_no_call_that_means_something_else_on_windows():
    standalone = [
        f"p2pfleet/installation/{one}.py" for one in ("files", "saved_data", "stubs/current")
    ]
    assert matches(UNPORTABLE, lambda name: LINUX_ONLY.match(name) or name in standalone) == []


@pytest.mark.parametrize("platform", ["win32", pytest.param("darwin", marks=pytest.mark.long)])
def test_the_types_hold_on(platform):
    relaxed = ("--no-warn-unreachable", "--no-warn-unused-ignores")  # they suit one platform only
    cache = ("--cache-dir", f".mypy_cache/{platform}")
    done = subprocess.run(
        [sys.executable, "-m", "mypy", "--platform", platform, *relaxed, *cache],
        cwd=ROOT, capture_output=True, text=True, check=False,
    )  # fmt: skip
    *lines, summary = done.stdout.splitlines()
    assert "checked" in summary, done.stderr
    assert [line for line in lines if ": error: " in line and not LINUX_ONLY.match(line)] == []
