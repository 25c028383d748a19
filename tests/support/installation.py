"""Copies of the checkout, and environments and services to install them in."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from packaging.requirements import Requirement
from playwright.sync_api import expect

from p2pfleet import __version__
from tests.packaging import wheels
from tests.packaging.conftest import CHECKOUT
from tests.packaging.stranger import PATIENCE_S
from tests.windows import wine

MODEL = "hf:Xenova/all-MiniLM-L6-v2"
FOLDERS = "HF_HOME", "HF_HUB_CACHE", "XDG_CACHE_HOME", "XDG_DATA_HOME"
TEST_TOOLS = "pytest", "pytest-xdist", "hypothesis"
TEXTS = ["A cat sleeps on the sofa.", "The kitten naps on a couch.", "Interest rates rose again."]


def run(*words: str | Path, folder: Path = CHECKOUT, **env: str) -> str:
    done = subprocess.run(
        words, cwd=folder, env=os.environ | env, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def _copy_checkout(target: Path) -> Path:
    for name in ("p2pfleet", "nodes", "testnet", "requirements", "docs"):
        ignore = shutil.ignore_patterns("__pycache__")
        shutil.copytree(CHECKOUT / name, target / name, ignore=ignore)
    texts = ("README.md", "LICENSE", "SECURITY.md")
    for name in ("Makefile", ".python-version", "install.py", "pyproject.toml", *texts):
        shutil.copy(CHECKOUT / name, target)
    return target


BOOT = CHECKOUT / "tests/packaging/boot_service.sh"
SYSTEMD = Path("/lib/systemd/systemd")
LOOK = """[Unit]
DefaultDependencies=no
[Service]
Type=oneshot
ExecStart=/bin/bash /etc/systemd/system/look.sh
ExecStopPost=/bin/kill -s RTMIN+14 1
"""


def at_start(*lines: str) -> dict[str, str]:
    """Return an addition that runs when the user's node starts, but not in the trial."""
    body = "; ".join(lines)
    return {
        "cli__node__run": f"""
def run_node(output, config, real=run_node, **more):
    import sqlite3, threading, time
    if config.network.parameters.name != "trial":
        {body}
    return real(output, config, **more)"""
    }


DESTROYS = at_start(
    "db = sqlite3.connect(config.data_dir / 'node.sqlite')",
    "tables = db.execute('SELECT name FROM sqlite_master WHERE type = ?', ['table']).fetchall()",
    "db.executescript(''.join('DELETE FROM %s;' % one for one in tables))",
    "db.execute('PRAGMA user_version = 99')",
    "(config.data_dir / 'node.toml').write_text('later = 1')",
    "os._exit(1)",
)

MAJOR, MINOR = map(int, __version__.split(".")[:2])
FIXED, REASON = f"{MAJOR}.{MINOR + 1}.0", "A model can read your files."


def wait_for(page, text: str) -> None:
    """Wait until the dashboard shows ``text``, and fail at once if it shows a failure instead."""
    main, close = page.locator("main"), page.get_by_role("button", name="Close")
    ended = main.filter(has_text=text).or_(main.filter(has=close))
    expect(ended.or_(main.filter(has_text="The dashboard has"))).to_be_visible(
        timeout=PATIENCE_S * 1000
    )
    assert text in main.inner_text()


def windows_wheels() -> Path:
    """Download the pinned packages for Windows, unless they are there."""
    pins = wheels.RELEASE.read_text() + wheels.BUILD.read_text()
    folder = wine.CACHE / f"wheels-{hashlib.sha256((pins + wine.PYTHON).encode()).hexdigest()[:12]}"
    version = wine.PYTHON.rpartition(".")[0]
    system = {
        "sys_platform": "win32", "os_name": "nt", "platform_system": "Windows",
        "platform_machine": "AMD64", "python_version": version, "python_full_version": wine.PYTHON,
    }  # fmt: skip
    if not folder.is_dir():
        pinned = map(Requirement, re.findall(r"(?m)^\w[^\\\n]*", pins))
        wanted = {
            f"{p.name}{p.specifier}" for p in pinned if not p.marker or p.marker.evaluate(system)
        }
        download = "pip download -q --no-deps --no-build-isolation --platform win_amd64"
        target = ("--python-version", version, "--dest", f"{folder}.partial")
        subprocess.run([sys.executable, "-m", *download.split(), *target, *wanted], check=True)
        Path(f"{folder}.partial").rename(folder)
    return folder
