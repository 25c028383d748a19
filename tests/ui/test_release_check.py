"""The daily check for a newer release, with a script in place of ``upgrade --check``."""

import os
import time

import pytest

from p2pfleet.installation.layout import Installation
from p2pfleet.ui import release_check
from p2pfleet.ui.release_check import EVERY_S, OFF_VARIABLE, ReleaseCheck, is_metered


class AtOnce:
    def __init__(self, target, args, daemon):
        self.start = lambda: target(*args)


@pytest.fixture
def ours(tmp_path, monkeypatch):
    found = Installation(tmp_path)
    found.environment.mkdir(parents=True)
    found.origin.write_text("https://stars.example.org/p2pfleet.zip")
    monkeypatch.setattr(release_check, "Thread", AtOnce)
    return found


def newer(ours, offered, metered=False):
    """Ask as a new server would. Without ``offered``, the source cannot be reached."""
    answer = f'{{"offered": {{"version": "{offered}"}}}}' if offered else '{"error": {}}'
    script = f"[ \"$* $GIT_TERMINAL_PROMPT\" = 'upgrade --check --json 0' ] && echo '{answer}'"
    return ReleaseCheck(ours, lambda: ["sh", "-c", script, "sh"]).newer(metered)


def after(ours, seconds):
    os.utime(ours.last_offer, (time.time() - seconds,) * 2)


def test_the_source_is_asked_once_a_day_and_only_a_newer_version_is_announced(ours):
    assert newer(ours, release_check.__version__) == ""
    after(ours, EVERY_S - 600)
    assert newer(ours, "99.0.0") == ""
    after(ours, EVERY_S)
    assert newer(ours, "99.0.0") == "99.0.0"
    after(ours, -2 * EVERY_S)  # the clock was wrong
    assert newer(ours, "0.1.0") == ""


def test_a_failed_check_keeps_the_last_answer_and_is_not_repeated_at_once(ours):
    newer(ours, "99.0.0")
    after(ours, EVERY_S)
    assert [newer(ours, None), newer(ours, "99.1.0")] == ["99.0.0", "99.0.0"]


@pytest.mark.parametrize("why", ["metered", "ssh", "turned off"])
def test_nothing_is_fetched_where_it_could_cost_or_disturb(ours, monkeypatch, why):
    if why == "ssh":
        ours.origin.write_text("git@example.org:stars/p2pfleet.git")
    monkeypatch.setenv(OFF_VARIABLE, "1" if why == "turned off" else "")
    metered = is_metered({"readings": {"is_metered": {"value": why == "metered"}}})
    assert (newer(ours, "99.0.0", metered), ours.last_offer.exists()) == ("", False)
