"""The browser that a node downloads on macOS, from a server that answers as Google's does."""

from __future__ import annotations

import runpy
import stat
import sys
from pathlib import Path

import pytest

from p2pfleet.adapters.browser import current_chromium, headless_shell
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.ports.traffic import OverBudget, TrafficLimit
from p2pfleet.system import browsers
from tests.support.browser.download_server import NEW, NEWEST, OLD, Google, google

__all__ = ["google"]


def version() -> str:
    return Path(current_chromium()).read_text()


@pytest.mark.parametrize(("machine", "wanted"), [("arm64", "mac-arm64"), ("x86_64", "mac-x64")])
def test_on_a_mac_no_installed_browser_is_taken(machine, wanted, monkeypatch) -> None:
    with monkeypatch.context() as mac:
        mac.setattr(sys, "platform", "darwin")
        mac.setattr("platform.machine", lambda: machine)
        mac.setattr("shutil.which", lambda name: name)  # every browser is installed
        mac.delenv("CHROMIUM", raising=False)
        module = runpy.run_path(browsers.__file__)
        assert (module["find_browser"](), module["shell_platform"]()) == (None, wanted)
        assert "--force-high-performance-gpu" in module["gpu_flags"]()


def test_a_named_browser_is_used_and_nothing_is_downloaded(google, monkeypatch) -> None:
    monkeypatch.setenv("CHROMIUM", sys.executable)
    assert current_chromium() == sys.executable
    monkeypatch.setenv("CHROMIUM", "no such browser")
    with pytest.raises(P2pfleetError, match="was found"):
        current_chromium()
    assert not google.asked


def test_it_follows_the_stable_version_and_keeps_the_one_that_may_run(google: Google) -> None:
    google.release(OLD)
    assert version() == OLD
    assert Path(current_chromium()).stat().st_mode & stat.S_IXUSR
    google.release(NEW)
    assert (version(), len(google.asked)) == (OLD, 2)
    google.let_pass(2)
    assert (version(), google.kept()) == (NEW, [OLD, NEW])
    google.let_pass(2)
    assert (version(), len(google.asked), google.kept()) == (NEW, 5, [OLD, NEW])
    google.release(NEWEST)
    google.let_pass(2)
    assert (version(), google.kept()) == (NEWEST, [NEW, NEWEST])


@pytest.mark.parametrize("missing", ["version", "archive"])
def test_without_updates_it_is_used_for_two_weeks_only(google: Google, missing: str) -> None:
    google.release(OLD)
    version()
    archive = google.release(NEW)
    (archive if missing == "archive" else google.stable).unlink()
    google.let_pass(13 * 24)
    assert version() == OLD
    google.let_pass(2 * 24)
    with pytest.raises(P2pfleetError, match=r"no update for 14 days.*status 404"):
        version()
    google.release(NEW)
    assert version() == NEW


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ("a sign-in page", "too long"),
        ("a path", "not a version"),
        ("cut off", "damaged"),
        ("no program", "lacks"),
        ("too large", "unpacks to over"),
    ],
)
def test_a_bad_download_leaves_nothing_and_names_the_remedy(google, monkeypatch, fault, said):
    archive = google.release(OLD, name="other" if fault == "no program" else headless_shell.NAME)
    if fault == "cut off":
        archive.write_bytes(archive.read_bytes()[:-30])
    elif fault == "too large":
        monkeypatch.setattr(headless_shell, "MOST_BYTES", 5000)
    elif fault != "no program":
        google.stable.write_text("../1.2.3.4" if fault == "a path" else "<html>" * 20)
    with pytest.raises(P2pfleetError, match=said) as raised:
        version()
    assert "CHROMIUM" in str(raised.value)
    assert not google.kept()


def test_the_download_keeps_to_the_daily_traffic(google: Google) -> None:
    class Budget(TrafficLimit):
        left = 10

        def check(self, length: int) -> None:
            if length > self.left:
                raise OverBudget("over the limit", length)

        def count(self, wire_bytes: int) -> None:
            self.left -= wire_bytes

    size, budget = google.release(OLD).stat().st_size, Budget()
    with pytest.raises(P2pfleetError, match=r"cannot be downloaded.*over the limit"):
        current_chromium(budget)
    budget.left = size
    current_chromium(budget)
    assert budget.left == 0


def test_an_update_on_windows_shows_before_the_program_is_replaced(tmp_path: Path) -> None:
    (program := tmp_path / "msedge.exe").touch()
    (tmp_path / OLD).mkdir()
    before = browsers.installation(str(program))
    (tmp_path / "debug.log").touch()
    assert browsers.installation(str(program)) == before
    (tmp_path / NEW).mkdir()
    assert browsers.installation(str(program)) != before
