"""Rows that rest only on caught keys are computed again, with real nodes.

Only one volunteer works at a time. Without audits a liar's rows settle for certain; a second job,
which is audited in full, then catches it.
"""

import shutil
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pyarrow.parquet as pq
import pytest
import trio

from p2pfleet import Client
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.events import TaskStarted
from p2pfleet.evidence.failures import VOID
from p2pfleet.ports.replies.jobs import JOB, with_retries
from p2pfleet.publishing.command import completion
from p2pfleet.publishing.node.submit import submitter
from p2pfleet.publishing.node.submit.no_volunteer_timeout import is_over
from p2pfleet.publishing.records.job_note import JobNote
from p2pfleet.tasks.medium import TEXTS as MEDIUM
from p2pfleet.tasks.text.encoder import TextEncoder
from tests.e2e.local import affine_model, finished, node, publisher, running_testnet
from tests.generation import tiny_model
from tests.reuse.commands import TEXTS, assert_right, causes, command, embed, invoke, renew, vectors
from tests.support.waiting import wait_until
from tests.tasks import tiny

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore:model has no modules")]

UNCHECKED = "--quorum", 1, "--audit", 0, "--wait-for-peers"
TRUSTED = "--quorum", "trusted", "--audit", 0.1, "--wait-for-peers"
ROWS = TEXTS[:48]


class Fleet:
    def __init__(self, network, running, patch):
        self.network, self.publisher, self.patch = network, running, patch
        self.working = ExitStack()

    def only(self, name, *options):
        self.working.close()
        folder = Path(name).absolute()
        options += "--data-dir", folder, "--network", self.network, "--foreground"
        self.working.enter_context(
            node(folder, "testnet", "node", "--listen", "/ip4/127.0.0.1/tcp/0", *options)
        )

    def catch(self, name):
        self.only(name, "--liar")
        np.save("x.npy", np.ones((1, 16), np.float32))
        model, client = affine_model(Path("affine.onnx").absolute()), self.publisher.client
        files = {"model": str(model), "inputs": [str(Path("x.npy").absolute())]}
        job = client.call("submit", **files, name="catch", quorum=1, audit=1)["job"]
        assert finished(client, job)["basis"]["wrong"]
        self.only("honest")

    def at_the_end(self, *steps):
        """Take one step each time that a client finds all its jobs ended."""
        steps = list(steps)

        async def call(link, job):
            if steps and is_over(await JOB.call(link, job=job)):
                await trio.to_thread.run_sync(steps.pop(0))
            return await JOB.call(link, job=job)

        self.patch.setattr(completion, "JOB", SimpleNamespace(call=call))


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with running_testnet(tmp_path_factory.mktemp("caught") / "net", 1) as network:
        network.client(0).call("pause")
        yield network


@pytest.fixture
def fleet(net, tmp_path, monkeypatch):
    """A new publisher, whose tasks have parts of 16 rows and units of two."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.setattr(TextEncoder, "window", 16)
    monkeypatch.setattr(TextEncoder, "rows_per_unit", lambda *_: 2)
    monkeypatch.setattr("p2pfleet.tasks.builder.part_is_full", lambda _, size, *__: size > 0)
    tiny.text_model(Path("model"))
    chunk = MEDIUM.chunk
    object.__setattr__(MEDIUM, "chunk", 16)
    with publisher(tmp_path / "data", net.network) as running:
        fleet = Fleet(net.network, running, monkeypatch)
        with fleet.working:
            yield fleet
    object.__setattr__(MEDIUM, "chunk", chunk)


def recorded_plans(patch):
    """Return the list that gets each job of an embedded node, the one it follows, and its start."""
    jobs = []

    def plan(job, request, *more):
        events = list(real(job, request, *more))
        (start,) = (one.started_ms for one in events if isinstance(one, TaskStarted))
        jobs.append((job.hex(), request.series.follows, start))
        return events

    real = submitter._audit_plan
    patch.setattr(submitter, "_audit_plan", lambda *a: (real if a[1].name == "catch" else plan)(*a))
    return jobs


def assert_one_series(plans, least):
    jobs, follows, starts = zip(*plans, strict=True)
    assert len(jobs) >= least
    assert (follows, len(set(starts))) == ((None, *jobs[:-1]), 1)


def verified(job, file="out.parquet"):
    """Check that the evidence proves what the node says, and return that."""
    shown, proved = with_retries(command("job", "show", job)), command("verify", file)
    assert (proved["basis"], proved["one_signature"]) == (shown["basis"], shown["one_signature"])
    for count in ("units", "settled", "failed", "open"):
        assert proved["with_retries"][count] == shown[count], count
    return shown


def follow_the_histories(fleet):
    """Check that each event of a reputation names a unit that shows this verdict on its peer."""
    call, kinds = fleet.publisher.client.call, set()
    for peer in (one["peer"] for one in call("reputation")):
        for event in call("reputation", peer=peer)[0]["events"]:
            with suppress(P2pfleetError):  # the job was removed
                found = call("certificate", job=event["job"], unit=event["unit"])
                assert (peer, event["event"]) in [(s["peer"], s["event"]) for s in found["signers"]]
                kinds.add(event["event"])
    return kinds


def test_a_proven_volunteer_signs_alone_until_it_is_caught(fleet):
    fleet.only("sleeper")
    texts = TEXTS[:80]
    guess = embed(texts, *TRUSTED, "--dry-run")
    assert (guess["executions"], guess["offers"]["needed"]) == (40 + 10, 1)
    first = embed(texts, *TRUSTED, output="first.parquet")
    single, job = first["one_signature"], first["job"]
    assert 0 < single <= 60, "its first ten units are executed here"
    assert (job["quorum"], job["confidence"], job["weighted"]) == (2, None, True)
    assert [first["terms"][one] for one in ("quorum", "confidence", "ringers")] == [2, 0.99, 0]
    verified(job["id"], "first.parquet")
    command("job", "report", job["id"], "--html", "report.html")
    said = (invoke("verify", file).output for file in ("first.parquet", "report.html"))
    for text in (first["said"], Path("report.html").read_text(), *said):
        assert f"{single} rows rest on one" in text

    assert "or a trusted one" in invoke("verify", "first.parquet").output

    strict = embed(texts, "--audit", 0.1, "--own-cores", 1)
    assert (strict["reused"], strict["one_signature"]) == (80 - single, 0), "the default rule"
    command("job", "remove", strict["job"]["id"])

    # It lies in the part with the new rows, after the others were taken for reuse.
    fleet.only("sleeper", "--liar")
    second = embed(TEXTS[:96], *TRUSTED)
    assert f"the results of {single} rows rest only on" in second["said"]
    assert ("caught" in job, len(second["job"]["caught"])) == (False, 1)
    assert "caught: 1 volunteer" in second["said"]
    assert (
        f"{Path('first.parquet').absolute()} has {single} rows that only caught" in second["said"]
    )
    assert_right(vectors(), TEXTS[:96])
    assert (second["reused"], second["one_signature"]) == (80 - single, 0)
    assert verified(second["job"]["id"])["basis"]["rows"]["settled"] == 96
    for file in ("first.parquet", "report.html"):
        assert command("verify", file, code=1)["withdrawn"] == single
    elsewhere = "--data-dir", "elsewhere", "--publisher", job["publisher"]
    assert command("verify", "first.parquet", *elsewhere)["withdrawn"] == 0
    assert follow_the_histories(fleet) >= {"audited", "failed audit"}
    unit = command("unit", "show", second["job"]["id"])
    assert (unit["rule"], unit["valid"], unit["audit"]) == ("weight", True, "contradicted")

    page = fleet.publisher.client.call("public", publishers=[job["publisher"]])
    # The withdrawn results no longer count; those of the removed job at quorum 2 still do.
    assert page["work"]["amounts"] == {"texts": 96 + single}
    fleet.publisher.stop()  # the summary recommends this command, and ends the node that it ran
    assert "on probation" in [one["status"] for one in command("reputation")]


@pytest.mark.long
def test_a_lone_volunteer_is_told_to_gain_nothing_and_its_lies_stay_out(fleet):
    fleet.only("sleeper")
    embed(TEXTS[100:180], *TRUSTED, output="first.parquet")
    guess = embed(ROWS, "--audit", 0.1, "--dry-run")
    assert (guess["audits"], guess["quorums"][2]["quorum"]) == (guess["units"], "trusted")
    done = embed(ROWS, "--audit", 0.1, "--wait-for-peers")
    assert (done["one_signature"], done["job"]["basis"]["wrong_share_max"]) == (0, 0)
    assert (done["terms"]["stop"], done["job"]["votes"]) == ("quorum or own", 24)
    for said in (guess["said"], done["said"]):
        assert said.count("With --quorum trusted") == 1
    assert "one of the publisher's own machines" in invoke("verify", "out.parquet").output
    fleet.only("sleeper", "--liar")
    done = embed(ROWS, "--audit", 0.1, "--wait-for-peers", "--anew")
    assert_right(vectors(), ROWS)
    assert [Path(one["output"]).name for one in done["job"]["spoiled"]] == ["first.parquet"]


@pytest.mark.parametrize("more", [("--detach",), ("--audit", 0)])
def test_trust_needs_a_publisher_that_tests_it(tmp_path, monkeypatch, more):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))
    tiny.text_model(Path("model"))
    Path("in.txt").write_text("red\n")
    done = invoke("embed", "model", "in.txt", "--quorum", "trusted", *more)
    assert (done.exit_code, "audited and not detached" in done.output) == (2, True)


def test_no_volunteer_hears_of_a_small_table_that_the_publisher_computes_anyway(fleet):
    fleet.patch.setattr("p2pfleet.tasks.builder.part_is_full", lambda *_: False)
    fleet.only("honest")
    volunteer = ControlClient(Path("honest").absolute())
    wait_until("it is connected", lambda: fleet.publisher.client.call("status")["peers"] > 1)
    small = embed(ROWS, "--own-cores", 1)
    assert ("asks no volunteer" in small["said"], small["job"]["votes"]) == (True, 0)
    asked = embed(ROWS, "--own-cores", 0, "--anew", "--wait-for-peers")
    known = {job["id"] for job in volunteer.call("jobs")}
    assert (small["job"]["id"] in known, asked["job"]["id"] in known) == (False, True)


@pytest.mark.long
def test_rows_are_repeated_for_each_key_that_is_caught(fleet):
    fleet.only("first", "--liar")
    embed(ROWS[:16], *UNCHECKED, "--batch", 3)
    fleet.only("second", "--liar")
    fleet.at_the_end(lambda: fleet.catch("second"), lambda: fleet.catch("first"))
    texts = [*ROWS, ROWS[0]]
    done = embed(texts, *UNCHECKED, "--batch", 3, output="folder")
    assert_right(vectors("folder.table.parquet"), texts)
    assert "of 32 rows rest only" in done["said"]
    assert "of 17 rows rest only" in done["said"]
    job = verified(done["job"]["id"], "folder")
    assert (job.get("retries"), job["one_signature"], done["reused"]) == (None, 49, 0)
    assert len(list(Path("folder/outputs").glob("*"))) == 24, "none of the 24 void ones"
    command("job", "report", job["id"], "--html", "report.html")
    verified(job["id"], "report.html")
    assert embed(texts, *UNCHECKED)["reused"] == 49
    assert_right(vectors(), texts)


def test_void_rows_are_errors_after_a_restart_and_never_reused(fleet):
    fleet.only("liar", "--liar")
    embed(ROWS[:16], *UNCHECKED)
    fleet.only("other")
    job = embed(ROWS, *UNCHECKED)["job"]["id"]
    fleet.catch("other")
    command("job", "retry", job, "--wait-for-peers")
    fleet.catch("liar")
    fleet.publisher.kill()
    fleet.publisher.start()
    command("job", "results", job, "--output", "later.parquet", code=1)
    errors = pq.read_table("later.parquet")["error"].to_pylist()
    assert [VOID in (one or "") for one in errors] == [True] * 16 + [False] * 32
    shown = verified(job, "later.parquet")
    assert (shown["withdrawn"], shown["failed"], shown["reason"]) == (16, 8, "")
    units = (command("unit", "show", job, unit) for unit in (0, 8))
    assert [(one["reason"], one["valid"]) for one in units] == [(VOID, None), ("", True)]
    again = embed(ROWS, *UNCHECKED)
    assert (again["reused"], again["job"].get("retries")) == (32, None)
    assert_right(vectors(), ROWS)


@pytest.mark.long
def test_rows_of_an_earlier_key_are_void_whichever_key_catches_their_voter(fleet):
    for name, rows in ("first", 16), ("second", 32), ("honest", 48):
        fleet.only(name, *["--liar"] * (name != "honest"))
        embed(ROWS[:rows], *UNCHECKED)
    fleet.catch("first")
    aside = renew(fleet.publisher)
    done = embed(ROWS, *UNCHECKED)
    assert (done["reused"], {*causes(done)}, done["one_signature"]) == (32, {"caught"}, 48)
    verified(done["job"]["id"])

    shutil.rmtree(aside)
    renew(fleet.publisher)  # only the copies say who voted, and who was caught
    fleet.at_the_end(lambda: fleet.catch("second"))
    done = embed(ROWS, *UNCHECKED)
    assert "of 16 rows rest only" in done["said"]
    assert_right(vectors(), ROWS)
    assert verified(done["job"]["id"])["reused"] == 32


@pytest.mark.long
def test_single_votes_for_an_earlier_key_stay_single(fleet):
    fleet.only("sleeper")
    single = embed(TEXTS[:80], *TRUSTED)["one_signature"]
    renew(fleet.publisher)
    done = embed(TEXTS[:80], *TRUSTED)
    assert (done["reused"], verified(done["job"]["id"])["one_signature"]) == (80, single)
    assert 2 * command("verify", "out.parquet")["by_single_vote"] == single > 0
    assert command("unit", "show", done["job"]["id"])["audit"] == "copied"
    strict = embed(TEXTS[:80], "--audit", 0.1, "--own-cores", 1)
    assert (strict["reused"], causes(strict)) == (80 - single, ["single"])


@pytest.mark.long
def test_the_same_command_takes_over_an_interrupted_repetition(fleet):
    def interrupt():
        raise P2pfleetError("interrupted.", code=ExitCode.INTERRUPTED)

    fleet.only("liar", "--liar")
    fleet.at_the_end(lambda: fleet.catch("liar"), interrupt)
    job = embed(ROWS, *UNCHECKED, code=ExitCode.INTERRUPTED)["job"]["id"]
    command("job", "results", job, "--so-far", "--output", "folder")
    verified(job, "folder")
    again = embed(ROWS[::-1], *UNCHECKED, output="folder")
    assert (again["job"]["id"], again["reused"]) == (job, 48)
    assert_right(vectors("folder.table.parquet"), ROWS[::-1])
    notes = (
        JobNote.read(Path("data/submitted"), one["job"]) for one in verified(job, "folder")["parts"]
    )
    starts = [note.started_ms for note in notes]
    assert len(starts) >= 4
    assert {*starts} == {starts[0] or None}
    assert not Path("folder/retry").exists()


@pytest.mark.long
def test_a_detached_task_keeps_its_quorum_and_the_reverse_loses_nothing(fleet):
    fleet.only("honest")
    fleet.patch.setattr("p2pfleet.cli.jobs.custody.CustodyWait.done", lambda *_: True)
    detach = "embed", "model", "in.csv", "--column", "text", "--detach"
    embed(ROWS[:16], "--own-cores", 1)
    assert command(*detach)["reused"] == 16
    detached = command(*detach, "--prefix", "red ")
    assert detached["terms"]["stop"] == "quorum"
    job = embed(ROWS[:32], "--prefix", "red ", "--own-cores", 1)["job"]
    assert job["id"] == detached["job"]["id"]
    assert ["or_own" in command("job", "show", one["job"]) for one in job["parts"]] == [False] * 2


@pytest.mark.long
def test_answers_of_a_private_task_are_generated_again(fleet):
    model = tiny_model.write_model(Path("tiny"))
    fleet.only("sleeper")
    fleet.at_the_end(lambda: fleet.catch("sleeper"))
    with Client(volunteer_timeout_s=None, quorum=1, audit=0, private=True) as client:
        found = client.generate(model, ROWS[:4], max_tokens=3)
    assert [list(one.tokens) for one in found] == [
        tiny_model.expected(model, one, 3) for one in ROWS[:4]
    ]
    assert any(len(job.get("parts", ())) == 2 for job in fleet.publisher.client.call("jobs"))


@pytest.mark.long
def test_a_changed_input_is_not_read_again(fleet):
    fleet.publisher.stop()
    fleet.patch.setattr("p2pfleet.publishing.node.parts.task_publisher.KEPT_INPUT_BYTES", 0)
    fleet.only("liar", "--liar")
    fleet.at_the_end(lambda: (fleet.catch("liar"), Path("in.csv").write_text("id,text\n1,red\n")))
    assert embed(ROWS, *UNCHECKED, code=1)["rows"] == {"total": 48, "failed": 48}


@pytest.mark.long
def test_a_budget_is_not_exceeded_for_void_rows(fleet):
    fleet.only("liar", "--liar")
    fleet.at_the_end(lambda: fleet.catch("liar"))
    done = embed(ROWS[:4], *UNCHECKED, "--budget", 3, code=1)
    assert done["rows"] == {"total": 4, "failed": 4}
    assert "because of --budget" in done["said"]


@pytest.mark.long
@pytest.mark.parametrize("kind", [list, iter])
def test_deleted_inputs_are_read_again_and_those_of_an_iterator_are_kept(fleet, kind, capsys):
    fleet.publisher.stop()
    fleet.patch.setattr("p2pfleet.publishing.node.parts.task_publisher.KEPT_INPUT_BYTES", 0)
    fleet.patch.setattr("p2pfleet.publishing.node.parts.task_publisher.SPARE_DISK_BYTES", 0)
    fleet.only("liar", "--liar")
    fleet.at_the_end(lambda: fleet.catch("liar"))
    events = recorded_plans(fleet.patch)
    with Client(volunteer_timeout_s=None) as client:
        assert_right(
            client.embed("model", kind(ROWS), quorum=1, audit=0, resume=False, progress=True), ROWS
        )
    assert ("reading the input again" in capsys.readouterr().err) == (kind is list)
    assert_one_series(events, 4)


@pytest.mark.long
def test_a_job_whose_snapshot_was_replaced_meanwhile_verifies(fleet):
    def outdated(*given, real=submitter.PublisherContext, **named):
        return real(*given, **named | {"snapshot": bytes(32)})

    fleet.only("honest")
    embed(ROWS[:32], *TRUSTED)
    fleet.publisher.stop()
    fleet.patch.setattr(submitter, "PublisherContext", outdated)
    verified(embed(ROWS[32:], *TRUSTED)["job"]["id"])


@pytest.mark.long
def test_the_jobs_of_map_share_their_start(fleet):
    fleet.publisher.stop()
    fleet.only("honest")
    events = recorded_plans(fleet.patch)
    fleet.patch.setattr("p2pfleet.api.submit_batcher.UNITS_MAX", 2)
    with Client(volunteer_timeout_s=None, quorum=1) as client:
        items = [{"x": np.ones((1, 16), np.float32)}] * 6
        for future in client.map(affine_model(Path("affine.onnx")), items):
            future.result()
    assert_one_series(events, 3)
