"""Commands that talk to a running node: what they ask, what they show, how they end."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from p2pfleet.config.network_file import save_network
from p2pfleet.core.errors import ExitCode
from p2pfleet.ports.replies.node import UPGRADE
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import (
    ACCOUNT,
    DONE,
    JOB,
    NETWORK,
    OTHER,
    PAUSED,
    PEER,
    SANDBOX,
    FakeNode,
    Refusal,
    job,
    serving,
)


def test_status_shows_the_node_and_why_it_is_idle(invoke: Invoke, node: FakeNode) -> None:
    assert document(invoke("status", "--json")) == node.status()
    state = {"kind": "idle", "code": "", "sentence": "idle: there is no job", "setting": ""}
    node.answers["status"] = lambda _: {**node.status(), "state": state}
    shown = invoke("status")
    assert shown.exit_code == 0
    assert "idle: there is no job" in shown.stdout
    assert PEER in shown.stdout
    paused = {"state": state | {"sentence": "paused"}, "paused": True, "resumes_ms": 90_000}
    node.answers["status"] = lambda _: node.status() | paused
    assert "paused (in 1 min 30 s)" in invoke("status").stdout


def test_status_says_why_a_closed_network_keeps_the_node_out(
    invoke: Invoke, node: FakeNode
) -> None:
    network = {**node.status()["network"], "member": False, "outside": "the owner removed it"}
    node.answers["status"] = lambda _: {**node.status(), "network": network}
    assert "member    no: the owner removed it\n" in invoke("status").stdout


def test_status_shows_how_strong_the_sandbox_is_and_what_would_make_it_stronger(
    invoke: Invoke, node: FakeNode
) -> None:
    assert "grade A, numeric class c1c1c1c1, onnxruntime 1.32.0\n" in invoke("status").stdout
    weak = {
        **SANDBOX, "grade": "B", "reason": "There are no user namespaces.", "advice": "Allow them.",
        "numeric_class": "",
    }  # fmt: skip
    node.answers["status"] = lambda _: {**node.status(), "sandbox": weak}
    shown = invoke("status").stdout
    assert "grade B, onnxruntime 1.32.0. There are no user namespaces. Allow them.\n" in shown


@pytest.mark.parametrize(
    ("text", "ms"), [("2h", 7_200_000), ("90m", 5_400_000), ("1h30m", 5_400_000), ("45s", 45_000)]
)
def test_a_pause_lasts_as_long_as_it_says(
    invoke: Invoke, node: FakeNode, text: str, ms: int
) -> None:
    answered = document(invoke("pause", "--for", text, "--json"))
    assert answered == {"paused": True, "for_ms": ms, "energy": PAUSED}
    assert node.of("pause") == [{"for_ms": ms}]


@pytest.mark.parametrize("text", ["", "2", "h", "0s", "2x", "-1h", "9999d", "1h 30m", "２h"])
def test_a_pause_that_is_no_time_span_is_refused(invoke: Invoke, node: FakeNode, text: str) -> None:
    result = invoke("pause", "--for", text, "--json")
    assert result.exit_code == ExitCode.USAGE
    assert document(result)["error"]["code"] == ExitCode.USAGE
    assert node.requests == []


def test_pause_without_an_end_and_resume(invoke: Invoke, node: FakeNode) -> None:
    assert invoke("pause").exit_code == 0
    assert "computing again" in invoke("resume").stdout
    assert node.requests == [("pause", {"for_ms": None}), ("resume", {})]


def test_finish_says_what_happens_and_a_resume_that_changes_nothing_why(
    invoke: Invoke, node: FakeNode
) -> None:
    assert "finishing" in invoke("finish").stdout
    node.answers["resume"] = lambda _: {**PAUSED, "sentence": "paused: battery 50 %"}
    assert invoke("resume").stdout == "paused: battery 50 %\n"
    assert document(invoke("resume", "--json"))["paused"] is True


def test_peers_and_reputation_are_listed(invoke: Invoke, node: FakeNode) -> None:
    shown = invoke("peers").stdout
    assert OTHER in shown
    assert "grade" in shown
    assert " B " in shown
    assert " 5e5e5e5e " in shown
    assert document(invoke("peers", "--json"))[0]["peer"] == OTHER
    assert "0.800" in invoke("reputation").stdout
    assert document(invoke("reputation", OTHER, "--json"))[0]["contradicted"] == 1
    assert node.of("reputation") == [{"peer": None}, {"peer": OTHER}]


def test_a_reputation_is_found_by_the_end_of_its_id_or_its_name(
    invoke: Invoke, node: FakeNode
) -> None:
    (record,) = node.answers["reputation"]({})
    caught = {"job": "cd" * 32, "unit": 3, "event": "failed audit", "meaning": "it was wrong"}
    changes = [{**caught, "effect": "lowered"}, {**record["events"][0], "effect": "raised"}]
    posing = {**record, "peer": f"12D3KooW{'1' * 38}{OTHER[-6:]}", "name": OTHER[-8:]}
    records = [{**record, "name": "car 1", "changes": changes}, posing]
    node.answers["reputation"] = lambda _: records
    shown = invoke("reputation").stdout
    assert all(text in shown for text in ("it was wrong", "it was right", f"show {'cd' * 6} 3"))
    for short in (OTHER[-8:], f"…{OTHER[-7:]}", "car 1"):
        assert invoke("reputation", short).exit_code == ExitCode.OK
        assert node.of("reputation")[-1] == {"peer": OTHER}
    for text, found in ((OTHER[-6:], "names 2"), (OTHER[-5:], "names none"), ("", "names none")):
        refused = invoke("reputation", text)
        assert (refused.exit_code, found in refused.stderr) == (ExitCode.USAGE, True)


def test_bans_are_listed_with_their_end_and_lifted(invoke: Invoke, node: FakeNode) -> None:
    shown = invoke("peers", "--banned").stdout
    assert OTHER in shown
    assert "2606:4700:1:2::/64" in shown
    assert "2023-11-14 22:23 UTC" in shown
    assert "malformed message: too long" in shown
    assert document(invoke("peers", "--banned", "--json"))[1]["times"] == 2
    assert invoke("peers", "--unban", OTHER).exit_code == 0
    assert node.of("unban") == [{"who": OTHER}]
    assert invoke("peers", "--banned", "--unban", OTHER).exit_code == ExitCode.USAGE


def test_a_peer_id_that_is_none_is_refused_before_the_node_is_asked(
    invoke: Invoke, node: FakeNode
) -> None:
    assert invoke("reputation", "12D3KooWnonsense").exit_code == ExitCode.USAGE
    assert node.requests == []


def test_jobs_are_listed_all_or_own(invoke: Invoke, node: FakeNode) -> None:
    assert len(document(invoke("job", "list", "--json"))) == 2
    assert [one["id"] for one in document(invoke("job", "list", "--own", "--json"))] == [JOB]
    assert JOB[:12] in invoke("job", "list").stdout


def test_what_a_job_took_is_shown_with_who_says_so(invoke: Invoke, node: FakeNode) -> None:
    assert "energy" not in invoke("job", "show", JOB).stdout
    spent = {"joules": 1230.0, "volunteers": 4, "earned": 5, "measured": 1}
    node.answers["job"] = lambda _: job(energy=spent)
    shown = invoke("job", "show", JOB).stdout
    assert "about 1230 J, reported by 4 of 5 volunteers (1 of them measured it)" in shown
    spent |= {"joules": 0.0, "volunteers": 0}
    assert "none of 5 volunteers" in invoke("job", "show", JOB).stdout


def test_a_job_shows_who_computed_it_where_answers_differed_and_when(
    invoke: Invoke, node: FakeNode
) -> None:
    node.answers["job"] = lambda _: DONE
    shown = invoke("job", "show", JOB).stdout
    assert "published     2023-11-14 22:13:20 UTC\nfirst answer  1.5 s later\n" in shown
    assert "last unit     1 min 30 s later\n" in shown
    assert (
        "answers       2 for 9 units, 3 for 1 unit\nexecutions    14, 1.4 a unit, by volunteers\n"
        in shown
    )
    assert f"{OTHER}      4      0             1\n" in shown
    assert "unit 3: 2 different answers; 2 agreed on the one that is settled;" in shown
    assert document(invoke("job", "show", JOB, "--json"))["account"] == ACCOUNT
    node.answers["account"] = lambda _: None  # a job that the node refused
    assert "computed by" not in invoke("job", "show", JOB).stdout


def test_a_job_is_shown_in_words_and_its_settled_units_are_certified(invoke, node) -> None:
    counts = {"open": 1, "contested": 1, "certified": 2, "settled": 5, "failed": 1, "running": 40}
    delegate = {"peer": OTHER, "answer": "kept"}
    node.answers["job"] = lambda _: job(**counts, key_delegate=delegate, alone=False, upload=None)
    shown = invoke("job", "show", JOB).stdout
    assert "10: 7 certified, 5 of them settled, 1 failed, 2 open, 1 of those disputed\n" in shown
    assert "claimed       40 executions\n" in shown
    assert f"{OTHER} has the job's secret" in shown
    assert not re.search(r"None|True|False|[_{]|running", shown)
    node.answers["job"] = lambda _: job(quorum=None, confidence=0.999, assume_faulty=0.2)
    assert "99.9 % sure of an answer, if 20 % of" in invoke("job", "show", JOB).stdout


def test_a_job_may_be_named_by_its_first_digits(invoke: Invoke, node: FakeNode) -> None:
    assert document(invoke("job", "show", "ABABABAB", "--json"))["id"] == JOB
    assert node.of("job") == [{"job": "abababab"}]
    for text in ("abababa", "xyzxyzxyz", "a" * 65):
        assert invoke("job", "show", text).exit_code == ExitCode.USAGE


def test_watching_ends_with_the_job(invoke: Invoke, node: FakeNode) -> None:
    states = [job(), job(settled=4, open=6), DONE]
    node.answers["job"] = lambda _: states.pop(0) if len(states) > 1 else states[0]
    result = invoke("job", "watch", JOB, "--json")
    assert result.exit_code == 0
    assert document(result) == DONE
    assert "0 of 10 units done" in result.stderr


def test_counts_that_this_node_cannot_know_are_not_shown_as_zero(
    invoke: Invoke, node: FakeNode
) -> None:
    other = job(state="completed", own=False, units=36, counted=False, done=36)
    restored = job(state="completed", units=36, open=36, done=36, volunteers=1, seconds=0.0)
    node.answers["jobs"] = lambda _: [other, {**other, "state": "active", "done": None}, restored]
    node.answers["job"] = lambda _: other
    rows = [line.split()[4:7] for line in invoke("job", "list").stdout.splitlines()[1:]]
    assert rows == [["36/36", "-", "3"], ["-/36", "-", "3"], ["36/36", "0", "1"]]
    watched = invoke("job", "watch", JOB)
    assert (watched.exit_code, watched.stdout) == (0, "36 units (completed)\n")


def test_the_list_counts_the_rows_of_a_task(invoke: Invoke, node: FakeNode) -> None:
    rows = {"total": 1_009, "computed": 600, "settled": 0}
    node.answers["jobs"] = lambda _: [job(units=484, rows=rows)]
    assert "600 of 1,009 rows" in invoke("job", "list").stdout


def test_watching_a_job_with_failed_units_says_which_and_why(
    invoke: Invoke, node: FakeNode
) -> None:
    node.answers["job"] = lambda _: job(
        state="completed", settled=9, failed=1, open=0, failures=[{"unit": 3, "reason": "memory"}]
    )
    result = invoke("job", "watch", JOB)
    assert result.exit_code == ExitCode.FAILED
    assert "9 of 10 units done, 1 failed (completed)" in result.stdout
    assert "unit 3 failed: memory" in result.stdout


def test_results_are_asked_for_with_an_absolute_folder(
    invoke: Invoke, node: FakeNode, tmp_path: Path
) -> None:
    node.answers["job"] = lambda _: DONE
    result = invoke("job", "results", JOB[:8], "--output", "out", "--json")
    assert result.exit_code == 0
    assert document(result)["complete"] is True
    (asked,) = node.of("results")
    assert Path(asked.pop("output")).parent == tmp_path / "out"
    assert asked == {"job": JOB, "outputs": True}
    assert node.of("fetched") == [{"job": JOB}], "from now on it may make room"


def test_results_of_a_job_that_goes_on_are_not_complete(invoke: Invoke, node: FakeNode) -> None:
    result = invoke("job", "results", JOB, "--output", "out", "--json")
    assert result.exit_code == ExitCode.FAILED
    assert document(result)["complete"] is False
    assert "ask again later" in result.stderr
    assert node.of("fetched") == []


def test_results_never_mix_with_anything_else(
    invoke: Invoke, node: FakeNode, tmp_path: Path
) -> None:
    def results(params: dict[str, str]) -> object:
        (outputs := Path(params["output"], "outputs")).mkdir()
        for unit in range(DONE["units"]):
            (outputs / f"{unit:06d}.npz").touch()
        return {"job": DONE}

    node.answers |= {"job": lambda _: DONE, "results": results}
    folder = tmp_path / "out"
    folder.mkdir()
    (folder / "thesis.tex").write_text("")
    assert invoke("job", "results", JOB, "--output", folder).exit_code == ExitCode.USAGE
    (folder / "report.json").write_text(json.dumps({"job": {"id": "cd" * 32}}))
    (folder / "certificates.jsonl").write_text("")
    assert invoke("job", "results", JOB, "--output", folder).exit_code == 0
    assert sorted(one.name for one in folder.iterdir()) == ["outputs", "thesis.tex"]
    assert (tmp_path / "out.kept-1" / "certificates.jsonl").exists()
    file = tmp_path / "file"
    file.write_text("")
    assert invoke("job", "results", JOB, "--output", file / "x").exit_code == ExitCode.USAGE
    assert len(node.of("results")) == 1


def test_only_a_job_that_goes_on_can_be_cancelled(invoke: Invoke, node: FakeNode) -> None:
    assert invoke("job", "cancel", JOB).exit_code == 0
    assert node.of("cancel") == [{"job": JOB, "collect": True, "wait": False}]
    node.answers["job"] = lambda _: DONE
    result = invoke("job", "cancel", JOB, "--json")
    assert result.exit_code == ExitCode.FAILED
    assert document(result)["job"]["state"] == "completed"
    assert len(node.of("cancel")) == 1


def test_jobs_are_removed_and_the_room_is_told(invoke: Invoke, node: FakeNode) -> None:
    result = invoke("job", "remove", JOB[:8])
    assert "removed 1 job: 1.5 MiB" in result.stdout
    assert node.of("remove") == [{"jobs": [JOB[:8]], "unfetched": False}]
    assert invoke("job", "remove").exit_code == ExitCode.USAGE


def test_results_that_nobody_has_fetched_are_removed_only_with_yes(
    invoke: Invoke, node: FakeNode
) -> None:
    lost = {"removed": [], "unfetched": [JOB], "freed_bytes": 0}
    real = node.answers["remove"]
    node.answers["remove"] = lambda asked: real(asked) if asked["unfetched"] else lost
    result = invoke("job", "remove", JOB, "--json")
    assert result.exit_code == ExitCode.FAILED
    assert document(result)["unfetched"] == [JOB]
    assert f"p2pfleet job results {JOB[:12]} --output results-{JOB[:12]}" in result.stderr
    assert document(invoke("job", "remove", JOB, "--yes", "--json"))["removed"] == [JOB]
    assert [asked["unfetched"] for asked in node.of("remove")] == [False, True]


def test_a_network_file_finds_the_folder_of_its_network(
    invoke: Invoke, home: Path, tmp_path: Path
) -> None:
    save_network(tmp_path / "fake.toml", NETWORK)
    folder = home / "networks" / f"testnet-fake-{NETWORK.id.hex()[:8]}"
    with serving(folder):
        status = document(invoke("status", "--network", tmp_path / "fake.toml", "--json"))
        assert status["data_dir"] == str(folder)
    save_network(home / "network.toml", NETWORK)  # now the default folder is on that network
    result = invoke("status", "--network", tmp_path / "fake.toml", "--json")
    assert str(home) + "." in document(result)["error"]["message"]


def test_interrupting_a_watch_leaves_the_job_alone(node: FakeNode) -> None:
    process = subprocess.Popen(
        [sys.executable, "-m", "p2pfleet.cli.main", "job", "watch", JOB, "--json"],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    try:
        while not node.of("job") and process.poll() is None:
            time.sleep(0.02)
        process.send_signal(signal.SIGINT)
        out, err = process.communicate()
    finally:
        process.kill()
        process.wait()
    assert process.returncode == ExitCode.INTERRUPTED
    assert json.loads(out)["error"]["code"] == ExitCode.INTERRUPTED
    assert "Traceback" not in err
    assert node.of("cancel") == []


def test_a_node_that_refuses_is_quoted(invoke: Invoke, node: FakeNode) -> None:
    def refuse(_: object) -> object:
        raise Refusal("The job 'abababab' is not known to this node.", "See.", ExitCode.USAGE)

    node.answers["job"] = refuse
    result = invoke("job", "show", "abababab", "--json")
    assert result.exit_code == ExitCode.USAGE
    assert "not known" in document(result)["error"]["message"]


@pytest.mark.parametrize("kinds", [("release", "required"), ("required",), ("release",)])
def test_status_advises_an_upgrade_once(invoke: Invoke, node: FakeNode, kinds) -> None:
    notices = [{"kind": k, "project": "p", "text": f"<{k}>", "remedy": UPGRADE} for k in kinds]
    reason = "too old; run 'p2pfleet upgrade'" if "required" in kinds else ""
    told = {**node.status(), "reason": reason, "project_notices": notices}
    node.answers["status"] = lambda _: told
    shown = invoke("status").stdout
    assert shown.count("p2pfleet upgrade") == 1
    assert f"<{kinds[-1]}> {UPGRADE}" in shown


def test_peers_says_in_words_how_each_was_found(invoke: Invoke, node: FakeNode) -> None:
    (old,) = node.answers["peers"]({})
    found = [{"found_by": by} for by in ("mdns", "inbound")]
    found += [{"found_by": "peer", "found_through": OTHER}, {}]
    node.answers["peers"] = lambda _: [old | one for one in found]
    heading, *rows = invoke("peers").stdout.splitlines()
    cells = [row[heading.index("found by") : heading.index("roles")].strip() for row in rows]
    assert cells == ["mDNS", "it dialled us", f"relay of {OTHER[-8:]}", "-"]


@pytest.mark.parametrize(
    ("by", "source", "words"),
    [
        ("gossip", OTHER, f"by gossip from {OTHER}"),
        ("repair", OTHER, f"by anti-entropy repair from {OTHER}"),
        ("publisher", OTHER, "directly from its publisher"),
        ("disk", None, "restored from its disk"),
    ],
)
def test_a_job_says_how_it_was_heard_of(
    invoke: Invoke, node: FakeNode, by: str, source: str | None, words: str
) -> None:
    assert "heard of" not in invoke("job", "show", JOB).stdout
    node.answers["job"] = lambda _: job(own=False, heard={"from": source, "by": by})
    shown = invoke("job", "show", JOB).stdout.splitlines()
    assert [line.endswith(words) for line in shown if line.startswith("heard of")] == [True]
