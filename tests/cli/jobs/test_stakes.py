"""Files, uncollected rows and expiry in ``status``, ``job list`` and ``job show``."""

from __future__ import annotations

import time
from contextlib import closing

import pyarrow as pa
import pytest
from msgspec.structs import astuple, replace

from p2pfleet.adapters.store import SqliteStore
from p2pfleet.core.effects import CloseJob, SaveJob
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.core.wire.messages import KeptManifest, job_id
from p2pfleet.node.data_dir import join_network
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.publishing.node.parts.view import retried_view, task_view
from p2pfleet.publishing.records.group import JobGroup, Member
from p2pfleet.publishing.records.job_note import SUBMITTED, JobNote, RetryOf
from p2pfleet.publishing.records.task_record import VERSION, Origin, Part, Record, Segment
from p2pfleet.tables.inputs.row_index import RowIndexWriter, row_index_path
from tests.cli.conftest import document
from tests.cli.fake_node import DONE, JOB, OTHER, job
from tests.core.samples import manifest

HOUR_MS = 3_600_000
NETWORK = NetworkFile(NetworkParameters("lab"))
NO_HOST = "the project's host cannot be reached"
ROWS = {"total": 1_500_000, "computed": 1_200_000, "settled": 1_200_000}


def at(hours):
    """A minute later than that, so that a span is shown as whole hours."""
    return time.time_ns() // 10**6 + hours * HOUR_MS + (59_000 if hours > 0 else 0)


def left(**changes):
    return {"rows": 0, "at_stake": 0, "out_of_reach": "", "halted": False, "obstacle": ""} | changes


def task(**changes):
    dates = {"published_ms": at(-75), "expires_ms": at(240), "notice_ms": at(168)}
    return job(**{"rows": ROWS, "steerable": True, "uncollected": left(), **dates, **changes})


def stored_job(home, hours, state="active", kept=False):
    """Store an own job that lives for 14 days and expires in ``hours``, and return its id."""
    (home / SUBMITTED).mkdir(parents=True, exist_ok=True)
    join_network(home, NETWORK)
    signer, expires_ms = folder_key(home), at(hours)
    terms = manifest(publisher=signer.peer, network=NETWORK.id, name="digits")
    terms = KeptManifest(*astuple(terms)) if kept else terms
    sealed = signer.seal(
        replace(terms, issued_ms=expires_ms - 336 * HOUR_MS, expires_ms=expires_ms)
    )
    ending = [] if state == "active" else [CloseJob(job_id(sealed), state, None)]
    with closing(SqliteStore.open(home / "node.sqlite")) as store:
        store.apply([SaveJob(job_id(sealed), sealed, True), *ending])
    return job_id(sealed).hex()


def stored_task(home, *jobs, **fields):
    given = {"prepared": True, "input": "/data/in.csv", **fields}
    Record(
        "embed model", "", tuple(Part(one, 1, run=1) for one in jobs), version=VERSION,
        task=jobs[0], segments=(Segment(jobs[0], jobs[0], 1),), runs=1,
        origin=Origin(paths="hash", output="/data/out.parquet"), **given,
    ).save(home / SUBMITTED)  # fmt: skip
    return jobs[0]


def unfinished(invoke):
    return document(invoke("status", "--json")).get("unfinished", [])


def test_status_without_a_node_lists_a_task_with_the_expiry_of_its_earliest_open_part(invoke, home):
    parts = stored_job(home, 1, "completed"), stored_job(home, 200), stored_job(home, 50)
    short = stored_task(home, *parts)[:12]

    shown, found = invoke("status"), document(invoke("status", "--json"))

    assert shown.exit_code == found["error"]["code"] == ExitCode.NO_NODE
    assert "No node is running" in shown.stderr
    for phrase in (
        f"{short} embed model: active", "from /data/in.csv to /data/out.parquet",
        "because no node is running here", "it expires in 2 d 2 h",
        f"p2pfleet job results {short} --output",
        f"p2pfleet job set {short} --expires-h", "p2pfleet job list --own",
    ):  # fmt: skip
        assert phrase in shown.stdout
    (one,) = found["unfinished"]
    assert (one["input"], one["output"]) == ("/data/in.csv", "/data/out.parquet")
    assert "it expires in 2 d 2 h" in one["notice"]
    assert one["uncollected"]["out_of_reach"] == "no node is running here"


@pytest.mark.parametrize(
    ("hours", "state", "fields", "shown", "remedies"),
    [
        (73, "active", {}, "active", []),
        (71, "active", {}, "active", ["results", "set"]),
        (71, "active", {"cancelled": True}, "cancelled", ["results"]),
        (71, "active", {"paused": True}, "paused", ["results"]),
        (71, "cancelled", {"paused": True}, "paused", []),
        (-1, "active", {}, "expired", ["resume"]),
        (-1, "expired", {}, "expired", ["resume"]),
        (71, "completed", {"prepared": False}, "interrupted", []),
        (-1, "expired", {"closed": True}, None, []),
        (71, "completed", {}, None, []),
        (71, "cancelled", {"cancelled": True, "prepared": False}, None, []),
    ],
)
def test_a_stored_task_has_its_state_and_only_the_remedies_that_it_allows(
    invoke, home, hours, state, fields, shown, remedies
):
    stored_task(home, stored_job(home, hours, state), **fields)
    found = unfinished(invoke)
    assert [one["state"] for one in found] == ([shown] if shown else [])
    commands = [text.split()[0] for one in found for text in one["notice"].split(" job ")[1:]]
    assert commands == remedies


@pytest.mark.parametrize(
    ("hours", "said", "remedies"),
    [
        (71, "which ends its work", ["resume"]),
        (-168, "results are kept", ["results", "resume"]),
        (-167 * 24, "it has expired; to compute", ["resume"]),
    ],
)
def test_by_default_the_notice_says_that_the_expiry_ends_only_the_work(
    invoke, home, hours, said, remedies
):
    stored_task(home, stored_job(home, hours, kept=True))
    (one,) = unfinished(invoke)
    assert said in one["notice"]
    assert [text.split()[0] for text in one["notice"].split(" job ")[1:]] == remedies
    assert one["kept_ms"] - one["expires_ms"] == 166 * 24 * HOUR_MS
    assert "finished results are kept until" in invoke("status").stdout


def test_a_stored_retry_is_listed_as_the_job_that_it_retries(invoke, home):
    first, retry = stored_job(home, 1, "cancelled"), stored_job(home, 50)
    JobNote(retry=retry).save(home / SUBMITTED, first)
    JobNote(retry_of=RetryOf(first, (0,))).save(home / SUBMITTED, retry)
    (one,) = unfinished(invoke)
    assert (one["id"], one["name"], one["state"]) == (first, "digits", "active")
    assert "2 d 2 h" in one["notice"]
    assert "job set" not in one["notice"]


def test_a_task_without_a_recorded_input_has_the_name_in_its_row_index(invoke, home):
    old = stored_task(home, stored_job(home, 200), input="")
    with RowIndexWriter(row_index_path(home, old)) as index:
        index.add(pa.record_batch({"text": ["a"]}), [0], [0], {}, source="old.csv")
    assert unfinished(invoke)[0]["input"] == "old.csv"


@pytest.mark.parametrize(
    ("changes", "state", "phrase"),
    [
        ({"uncollected": left(rows=2000)}, "active", "about 2,000 finished rows, only at hosts"),
        ({"uncollected": left(out_of_reach=NO_HOST)}, "active", f"rows, because {NO_HOST}"),
        ({"rows": ROWS | {"settled": 1_199_000}}, "active", "has yet to check 1,000 fetched rows"),
        (
            {
                "collecting": True, "steerable": False,
                "uncollected": left(halted=True, at_stake=70, out_of_reach=NO_HOST),
            },
            "cancelled", f"up to 70 rows are at stake, because {NO_HOST}",
        ),
        ({}, "active", "no finished row"),
        (
            {"paused": True, "uncollected": left(halted=True, at_stake=70, obstacle=NO_HOST)},
            "paused", f"up to 70 rows are at stake, because {NO_HOST}",
        ),
        (
            {"collecting": True, "steerable": False, "uncollected": left(halted=True, at_stake=70)},
            "collecting", "about 70 rows, now being fetched",
        ),
    ],
)  # fmt: skip
def test_each_command_says_what_only_other_nodes_hold(invoke, home, node, changes, state, phrase):
    view = task(id=stored_task(home, stored_job(home, 240)), **changes)
    node.answers |= {"jobs": lambda _: [view], "job": lambda _: view}
    for command in (["status"], ["job", "list"], ["job", "show", JOB]):
        shown = invoke(*command).stdout
        assert phrase in shown
        assert f" {state}" in shown
        assert "in 10 d 0 h" in shown
        assert "notice" not in shown
        assert "{" not in shown
    (one,) = unfinished(invoke)
    assert (one["state"], one["uncollected"]) == (state, view["uncollected"])


def test_the_list_fits_100_columns_and_counts_the_age_from_the_publication(invoke, node, tmp_path):
    files = {"input": str(tmp_path / "in.csv"), "output": "/" + "long/" * 15 + "out.csv"}
    view = task(name="embed " + "m" * 80, seconds=9.0, notice_ms=at(-1), **files)
    node.answers["jobs"] = lambda _: [view]
    lines = invoke("job", "list").stdout.splitlines()
    assert lines[1].endswith("3 d 3 h")
    assert lines[2:4] == ["  from in.csv", f"  to {files['output']}"]
    assert max(len(line) for line in lines if "p2pfleet job" not in line) <= 100
    assert "job set" in document(invoke("job", "list", "--json"))[0]["notice"]


def test_parts_and_retries_have_their_earliest_expiry_and_all_silent_volunteers(invoke, node):
    def part(hours, units):
        silent = [{"peer": OTHER, "units": units, "seconds": 130}]
        return job(expires_ms=hours, notice_ms=hours - 1, silent=silent, published_ms=hours)

    views, jobs = [DONE | {"published_ms": 3}, part(9, 2), part(5, 3)], [JOB, "cd" * 32, "ef" * 32]
    record = Record("", "", tuple(Part(one, 10) for one in jobs), task=JOB, prepared=True)
    whole = task_view(record, JobGroup.of((one, 10) for one in jobs), views, [0, 0, 0])
    retries = [Member(one, range(10)) for one in jobs[1:]]
    retried = retried_view(DONE, retries, views[:0:-1])["with_retries"]

    assert whole["published_ms"] == 3
    assert [(one["expires_ms"], one["notice_ms"]) for one in (whole, retried)] == [(5, 4)] * 2
    node.answers["job"] = lambda _: whole
    assert f"{OTHER} holds 5 units; no result for 2 min 10 s" in invoke("job", "show", JOB).stdout
