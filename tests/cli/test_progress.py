"""The progress of a job, on a real terminal and elsewhere."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from p2pfleet.cli import progress
from p2pfleet.cli.jobs.row_summary import row_summary
from p2pfleet.cli.output import Output
from p2pfleet.cli.progress import JobProgress
from p2pfleet.publishing.node.results import throughput
from p2pfleet.publishing.node.submit.no_volunteer_timeout import alone_text
from p2pfleet.system.clocks import SleepWatch
from tests.cli.fake_node import job

SHOW = """
from p2pfleet.cli.output import Output
from p2pfleet.cli.progress import JobProgress
job = dict(state="active", units=36, settled=0, failed=0, certified=0, contested=0)
job |= dict(rows=None, waiting=None, auditing=False, reason="", counted=True, basis=None)
job |= dict(running=4, volunteers=3)
with JobProgress(Output(as_json=False, debug=False)) as progress:
    for settled in (0, 12, 36):
        progress.update(job | dict(settled=settled, certified=1))
"""


def on_a_terminal(source: str) -> tuple[int, str]:
    """Run ``source`` with a terminal as standard error; the exit code and what stood on it."""
    ours, theirs = pty.openpty()
    with subprocess.Popen(
        [sys.executable, "-c", source],
        stderr=theirs,
        env=os.environ | {"TERM": "xterm", "COLUMNS": "100"},
    ) as process:
        os.close(theirs)
        seen = bytearray()
        try:
            while data := os.read(ours, 4096):
                seen += data
        except OSError:
            pass  # the other end is closed: that is how a terminal ends
        finally:
            os.close(ours)
        return process.wait(30), re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", seen.decode())


def test_a_terminal_shows_a_bar_with_units_replicas_and_volunteers() -> None:
    code, seen = on_a_terminal(SHOW)
    assert code == 0, seen
    assert "Traceback" not in seen
    assert "36/36 units" in seen
    assert "1 awaiting checks, 4 executions claimed, 3 volunteers" in seen


def test_elsewhere_there_is_a_line_now_and_then() -> None:
    done = subprocess.run(
        [sys.executable, "-c", SHOW], capture_output=True, text=True, timeout=30, check=True
    )
    assert "0 of 36 units done, 1 awaiting checks" in done.stderr
    assert "36 of 36 units done" in done.stderr


def test_the_bar_counts_results_that_wait_for_their_lot() -> None:
    code, seen = on_a_terminal(SHOW.replace("(0, 12, 36)", "(2,)").replace("fied=1", "fied=15"))
    assert code == 0, seen
    assert "17/36 units" in seen
    assert "2 done, 15 awaiting checks" in seen


def lines_of(monkeypatch, capsys, *states):
    """Show each state ten seconds after the one before, with a node's estimate of the time left."""
    pace = throughput.Pace()
    with JobProgress(Output(as_json=True, debug=False)) as shown:
        for number, state in enumerate(states):
            clock = SimpleNamespace(monotonic=(10 * number).__int__)
            for module in (progress, throughput):
                monkeypatch.setattr(module, "time", clock)
            pace.add_to(view := job(**state))
            shown.update(view)
    return capsys.readouterr().err.splitlines()


def test_the_time_left_follows_certified_results_through_a_long_lot(monkeypatch, capsys):
    states = [{"units": 60_000, "certified": count} for count in (1, 10_001, 60_000)]
    states[-1]["auditing"] = True
    _, second, last = lines_of(monkeypatch, capsys, *states)
    assert second.startswith("0 of 60000 units done, 10001 awaiting checks")
    assert second.endswith("about 50 s left, plus checks")
    assert last.endswith("checking")


def test_rows_are_counted_as_they_arrive(monkeypatch, capsys):
    counts = [(0, 0), (200, 0), (400, 0), (350, 0), (2_000, 600), (2_000, 2_000)]
    states = [{"rows": {"total": 2_000, "computed": n, "settled": final}} for n, final in counts]
    states[-1]["state"] = "completed"
    lines = lines_of(monkeypatch, capsys, *states)
    assert [line.split()[0] for line in lines] == ["0", "200", "400", "350", "2,000"]
    assert lines[2] == "400 of 2,000 rows computed, 3 volunteers, about 1 min 20 s left"
    assert lines[-1].endswith("checking the results")


def test_a_terminal_shows_one_count_of_pictures():
    rows = "rows=dict(total=90, computed=2 * settled, settled=0)"
    source = SHOW.replace("certified=1", rows).replace("debug=False)", "debug=False), 'picture'")
    code, seen = on_a_terminal(source)
    assert code == 0, seen
    assert re.search(r"72 of 90 pictures computed \S+ +3 volunteers", seen)
    assert "unit" not in seen


def test_the_reason_is_shown_while_the_job_waits(monkeypatch, capsys):
    (line,) = lines_of(monkeypatch, capsys, {"reason": "nobody delivers 3 units"})
    assert line.endswith(": nobody delivers 3 units")


def test_a_terminal_shows_the_whole_of_a_long_reason():
    reason = "nobody delivers the output " * 5 + "end-of-reason"
    code, seen = on_a_terminal(SHOW.replace("running=4", f"running=4, reason={reason!r}"))
    assert code == 0, seen
    assert "end-of-reason" in seen


def test_a_note_gets_an_unbroken_line_above_the_bar(monkeypatch, capsys) -> None:
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    monkeypatch.setenv("TERM", "xterm")
    output, text = Output(), "[a] command " * 30 + "."
    with JobProgress(output) as progress:
        progress.update(job())
        output.note(text)
    assert f"\x1b[2K{text}\n" in capsys.readouterr().err


def computed(*counts, **more):
    return [{"rows": {"total": 1_000, "computed": n, "settled": 0}, **more} for n in counts]


def test_no_time_left_is_promised_while_the_disk_is_full(monkeypatch, capsys):
    states = computed(100, 200) + computed(300, disk_trouble="full")
    assert ["left" in line for line in lines_of(monkeypatch, capsys, *states)] == [0, 1, 0]


def test_the_time_left_is_estimated_anew_after_a_sleep(monkeypatch, capsys):
    slept = iter([False, True, False])
    monkeypatch.setattr(SleepWatch, "slept", lambda _: next(slept))
    _, woken, later = lines_of(monkeypatch, capsys, *computed(100, 890, 900))
    assert "left" not in woken
    assert later.endswith("about 1 min 40 s left")


@pytest.mark.parametrize(("hosts", "connected"), [(0, 0), (1, 0), (2, 1)])
def test_a_publisher_that_works_alone_names_a_missing_host(monkeypatch, capsys, hosts, connected):
    custody = {"hosts": hosts, "hosts_connected": connected}
    waiting = {"connected": 0, "able": 0, "needed": 1, "summary": "nobody"}
    (state,) = computed(1, own_cores=2, volunteers=0, waiting=waiting, custody=custody)
    (line,) = lines_of(monkeypatch, capsys, state)
    assert ("host is not connected" in line) == (hosts == 1)
    assert ("can join at" in alone_text(job(**state), "https://example.org")) == (hosts != 1)


def test_a_time_left_that_has_passed_without_progress_is_withdrawn(monkeypatch, capsys):
    lines = lines_of(monkeypatch, capsys, *computed(100, 900, 900, 900))
    assert "left" in lines[1]
    assert "left" not in lines[-1]


def test_no_time_left_is_promised_while_nobody_computes(monkeypatch, capsys):
    waiting = {"connected": 0, "able": 0, "needed": 1, "summary": "nobody"}
    states = computed(100, 200) + computed(200, waiting=waiting)
    assert ["left" in line for line in lines_of(monkeypatch, capsys, *states)] == [0, 1, 0]


@pytest.mark.parametrize(("share", "advised"), [(0.49, True), (0.035, False), (0.0, False)])
def test_the_summary_says_how_to_narrow_a_wide_bound(share, advised):
    basis = {"template": "checked", "sentence": "", "token_gap": 0, "wrong_share_max": share}
    lines = row_summary(job(**computed(1_000)[0], settled=10, basis=basis))
    assert any("--max-wrong" in line for line in lines) == advised


@pytest.mark.parametrize("noun", ["row", None])
@pytest.mark.parametrize("able", [0, 1])
def test_no_rate_is_shown_while_nobody_computes(capsys, noun, able):
    waiting = {"connected": able, "able": able, "needed": 1, "summary": "nobody"}
    with JobProgress(Output(as_json=True, debug=False), noun) as shown:
        shown.rate = "0.9 tokens/s"
        shown.update(job(**computed(200, waiting=waiting)[0]))
    assert ("tokens/s" in capsys.readouterr().err) == bool(able)
