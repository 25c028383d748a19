"""Tasks that reuse rows: their bound, their ways out, and what they must not reuse."""

import threading
from functools import partial
from pathlib import Path

import numpy as np
import onnx
import pyarrow.parquet as pq
import pytest
import trio

from p2pfleet import Client
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.publishing.command.preparation import Preparation
from p2pfleet.tasks.text.encoder import TextEncoder
from tests.compat.interrupted import computed_units
from tests.e2e.local import document, publisher, running_testnet
from tests.reuse.commands import TEXTS, assert_right, causes, command, embed, invoke, vectors
from tests.support.e2e.jobs import paused, poison
from tests.support.e2e.rationed_fleet import stalling
from tests.support.jobs.reuse import once_computed
from tests.tasks import tiny

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore:model has no modules")]
SPARSE = "--audit", 0.08


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with running_testnet(tmp_path_factory.mktemp("reuse") / "net", 2) as network:
        yield network


@pytest.fixture(autouse=True)
def node(net, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))
    tiny.text_model(Path("model"))
    with publisher(tmp_path / "data", net.network) as running:
        yield running


def interrupted(*arguments, **options):
    def interrupt():
        raise P2pfleetError("interrupted.", code=ExitCode.INTERRUPTED)

    with once_computed(0, interrupt):
        return embed(*arguments, **options, code=ExitCode.INTERRUPTED)


def test_the_bound_assumes_that_the_table_has_all_wrong_rows():
    wrong = 1000 * embed(TEXTS[:1000], "--quorum", 2, *SPARSE)["basis"]["wrong_share_max"]
    assert wrong > 20
    for texts, most in ((TEXTS[:200], wrong), (TEXTS[:200] + TEXTS[:1] * 50, wrong + 50)):
        done = embed(texts, *SPARSE)
        assert (done["reused"], "widens the bound" in done["said"]) == (len(texts), True)
        assert done["basis"]["wrong_share_max"] == pytest.approx(most / len(texts), abs=0.011)
        checked = command("verify", "out.parquet")
        assert (checked["basis"], checked["voters"]) == (done["basis"], 2)
        assert_right(vectors(), texts)
    assert embed(TEXTS[:10], *SPARSE)["basis"]["wrong_share_max"] is None

    assert embed(TEXTS[:1000], "--max-wrong", "10%")["reused"] == 1000
    done = embed(TEXTS[:200] + TEXTS[:1] * 50, "--max-wrong", "10%")
    assert (done["reused"], "--max-wrong" in done["said"]) == (0, True)
    assert done["basis"]["wrong_share_max"] <= 0.1


@pytest.mark.long
def test_by_default_no_excerpt_of_a_sampled_table_has_a_wide_bound():
    whole = embed(TEXTS[:1000])["basis"]
    assert whole["rows"]["executed"] >= 300
    assert 0 < whole["wrong_share_max"] <= 0.01
    most = embed(TEXTS[:700], output="most.parquet")
    assert (most["reused"], most["basis"]["wrong_share_max"]) == (700, 0.012)
    assert embed(TEXTS[:100], "--max-wrong", "20%", output="wide.parquet")["reused"] == 100
    few = embed(TEXTS[:100], output="few.parquet")
    assert (few["basis"]["wrong_share_max"], few.get("reused", 0)) == (0, 0)
    assert_right(vectors("few.parquet"), TEXTS[:100])
    edited = embed([*TEXTS[900:920], "red red red green"], output="edited.parquet")
    assert (edited["basis"]["wrong_share_max"], edited.get("reused", 0)) == (0, 0)
    assert command("verify", "few.parquet")["basis"] == few["basis"]


@pytest.mark.long
@pytest.mark.parametrize("word", ["pause", "cancel"])
def test_a_task_is_stopped_before_it_computes_reused_rows_again(node, monkeypatch, word):
    first, seen = embed(TEXTS[:1000])["job"]["id"], []
    can_read_again = Preparation.can_read_again

    def look():
        (task,) = (one for one in node.client.call("jobs") if one["own"] and one["id"] != first)
        return task

    def resume():
        seen.append(document("job", "show", look()["id"], fresh=True))  # time for a part to go out
        node.client.call("job_resume", job=look()["id"])

    async def steered_meanwhile(task):
        await trio.to_thread.run_sync(partial(document, "job", word, look()["id"], fresh=True))
        if word == "pause":
            threading.Thread(target=resume).start()
        return await can_read_again(task)

    monkeypatch.setattr(Preparation, "can_read_again", steered_meanwhile)
    done = embed(TEXTS[:100], output="few.parquet", code=int(word == "cancel"))
    if word == "pause":
        assert [(one["paused"], one["reused"]) for one in seen] == [(True, 100)]
        assert done["basis"]["wrong_share_max"] == 0
    else:
        assert ("was cancelled" in str(done), look()["reused"]) == (True, 100)


def test_stricter_terms_and_anew_compute_again():
    embed(TEXTS[:20], "--quorum", 1)
    done = embed(TEXTS[:20])
    assert (done["reused"], "--quorum" in done["said"]) == (0, True)
    assert embed(TEXTS[:20], "--anew")["reused"] == 0
    assert embed(TEXTS[:30], "--quorum", 1)["reused"] == 20
    rule = command("verify", "out.parquet")["rule"]
    assert ("1 volunteer " in rule, "own machines" in rule) == (True, True)


@pytest.mark.long
def test_a_task_without_new_rows_is_a_job_like_any_other(node):
    first, texts = embed(TEXTS[:40], "--batch", 1)["job"]["id"], TEXTS[6:1:-1]
    done = embed(texts, output="folder")
    job = done["job"]["id"]
    assert (done["job"]["votes"], done["terms"]["quorum"]) == (0, 2)
    assert len(list(Path("folder/outputs").iterdir())) == done["job"]["units"] == 2
    assert command("verify", "folder")["job"] == job
    assert node.client.call("follow", job=job)["letters"] == "ss"
    assert "nothing to retry" in str(command("job", "retry", job, code=2))
    with Client() as client:
        assert_right(client.embed("model", texts), texts)
    (python,) = {one["id"] for one in command("job", "list", "--own")} - {first, job}

    assert command("job", "remove", first, python)["kept_for"] == [job]
    node.kill()
    node.start()
    assert [one["id"] for one in command("job", "list", "--own")] == [job]
    command("job", "results", job, "--output", "again.parquet")
    assert_right(vectors("again.parquet"), texts)
    command("job", "report", job, "--html", "page.html")
    command("verify", "page.html", "--results", "folder")
    min(Path("folder/outputs").iterdir()).unlink()
    command("verify", "folder", code=1)

    assert command("job", "remove", job)["freed_bytes"] > 0
    assert not list(Path("data/submitted").iterdir())
    assert embed(texts)["reused"] == 0


def test_damaged_and_unusable_results_are_computed_again(node):
    poison(Path("model"), tiny.WORDS.index("dog"))
    texts = [*TEXTS[:39], "dog"]
    job = embed(texts, "--batch", 1)["job"]["id"]
    assert embed(texts)["reused"] == 39
    (answer,) = node.client.call("answers", job=job, units=[0])
    with Path(answer["path"]).open("r+b") as file:
        file.seek(answer["offset"])
        file.write(b"rot")
    done = embed(texts)
    assert (done["reused"] <= 34, "damaged" in done["said"]) == (True, True)
    assert_right(vectors()[:39], texts[:39])


def test_a_model_whose_rows_depend_on_their_unit_reuses_whole_units():
    model = onnx.load("model/model.onnx")
    del model.graph.node[1]
    centred = """more () => () {
        mean = ReduceMean<axes=[0]>(embedding)  last_hidden_state = Add(embedding, mean)
    }"""
    model.graph.node.extend(onnx.parser.parse_graph(centred).node)
    onnx.save(model, "model/model.onnx")
    embed(TEXTS[:40])
    texts = [TEXTS[500], *TEXTS[1:40]]
    assert embed(texts)["reused"] == 35
    embed(texts, "--anew", output="fresh.parquet")
    assert vectors() == vectors("fresh.parquet")


def test_an_abandoned_job_is_continued_stopped_or_named(net, node):
    with paused(net):
        first = interrupted(TEXTS[:20])["job"]["id"]
        assert interrupted(TEXTS[1:25])["job"]["id"] == first
        other = interrupted(TEXTS[100:120], output="other.parquet")
        assert f"job cancel {first[:12]}" in other["said"]
        corrected = interrupted(TEXTS[1:25], "--prefix", "é ")
        assert f"stopped the unfinished job {first[:12]}" in corrected["said"]
        states = {one["id"]: one["state"] for one in node.client.call("jobs")}
        assert (states[first], states[other["job"]["id"]]) == ("cancelled", "active")

    command("job", "retry", first, "--output", "retried.parquet")
    assert_right(vectors("retried.parquet"), TEXTS[1:25])
    command("verify", "retried.parquet")
    assert embed(TEXTS[24:0:-1])["reused"] == 24
    assert_right(vectors(), TEXTS[24:0:-1])
    command("verify", "out.parquet")


@pytest.mark.long
def test_a_task_is_not_taken_for_one_that_reuses_half_of_its_rows(net):
    embed(TEXTS[:20])
    with paused(net):
        other = interrupted(TEXTS[10:30], output="other.parquet", table="b.csv")["job"]["id"]
        assert embed(TEXTS[:20], output="again.parquet")["job"]["id"] != other
        assert interrupted(TEXTS[10:30], output="copy.parquet", table="c.csv")["job"]["id"] == other
        edited = interrupted(TEXTS[15:35], output="copy.parquet", table="c.csv")
        first = interrupted(TEXTS[10:30], output="first.parquet", table="d.csv")
        assert edited["job"]["id"] == other != first["job"]["id"]
    command("job", "watch", other)
    command("job", "results", other, "--output", "other.parquet")
    assert_right(vectors("other.parquet"), TEXTS[15:35])


@pytest.mark.long
def test_deleted_rows_that_are_published_are_counted_and_can_be_skipped(net):
    with paused(net):
        first = interrupted(TEXTS[:40])["job"]["id"]
        assert "still computes" not in interrupted(TEXTS[:45])["said"]
        said = interrupted(TEXTS[12:45])["said"]
        assert "still computes 12 rows" in said
        assert f"job cancel {first[:12]}" in said
        command("job", "cancel", first)
    embed(TEXTS[12:45])
    assert_right(vectors(), TEXTS[12:45])
    assert embed(TEXTS[:45])["reused"] == 33


@pytest.mark.long
@pytest.mark.parametrize("rest", [TEXTS[:70], TEXTS[:70] + TEXTS[200:230]], ids=["cut", "changed"])
def test_a_local_task_does_not_compute_the_rows_that_left_its_input(rest, monkeypatch):
    monkeypatch.delenv("P2PFLEET_DATA_DIR")
    with computed_units(limit=0):
        first = interrupted(TEXTS[:100], "--local")["job"]["id"]
        assert interrupted(TEXTS[1:100], "--local")["job"]["id"] == first
        assert f"stopped the unfinished job {first[:12]}" in interrupted(rest, "--local")["said"]
    embed(rest, "--local")
    assert_right(vectors(), rest)
    assert embed(TEXTS[:100], "--local")["reused"] == 70


def test_a_replaced_local_task_keeps_its_finished_rows(monkeypatch):
    monkeypatch.delenv("P2PFLEET_DATA_DIR")
    monkeypatch.setattr(TextEncoder, "rows_per_unit", lambda *_: 1)
    options = "--local", "--batch", 2
    with computed_units(limit=30):
        embed(TEXTS[:100], *options, code=ExitCode.INTERRUPTED)
    rows = pq.read_table("out-partial.parquet").to_pylist()
    unfinished = [row["text"] for row in rows if row["error"]]
    rest = [text for text in TEXTS[:100] if text not in unfinished[:30]]
    with computed_units(limit=0):
        assert "stopped the unfinished job" in interrupted(rest, *options)["said"]
    assert embed(rest, *options)["reused"] >= 100 - len(unfinished) > 0
    assert_right(vectors(), rest)


@pytest.mark.long
def test_the_rows_so_far_count_those_that_await_their_checks(net, monkeypatch):
    with paused(net):
        job = interrupted(TEXTS[:40])["job"]["id"]
        rows = {"rows": {"total": 40, "computed": 17, "settled": 0}}
        monkeypatch.setattr("p2pfleet.cli.jobs.row_summary.with_retries", lambda job: job | rows)
        said = invoke("job", "results", job, "--so-far", "--output", "some.csv").output
        command("job", "cancel", job)
    assert "until their checks end: 17 rows" in said
    assert Path("some.csv").read_text().count("no checked result yet") == 40


def test_results_that_await_their_checks_survive_a_restart_and_a_cancel(net, node, monkeypatch):
    monkeypatch.setattr(TextEncoder, "rows_per_unit", lambda *_: 1)
    with stalling(net, 600):  # so between 176 and 600 of the 1,024 rows get two votes
        with once_computed(0.1, node.kill):
            job = embed(TEXTS, "--quorum", 2, "--batch", 2, code=ExitCode.NO_NODE)["job"]["id"]
        node.start()
        assert command("job", "cancel", job)["rows"]["settled"] > 50


def test_a_project_takes_only_its_rows_from_a_local_run_and_tells_no_peer(node, net):
    embed(TEXTS[:80], "--local", "--name", "secret", "--purpose", "secret")
    texts = TEXTS[120:0:-3]
    done = embed(texts, output="folder")
    assert done["reused"] == 26
    (copy,) = (part["job"] for part in done["job"]["parts"] if part["reused"])
    checked = command("verify", "folder")
    assert (checked["basis"]["rows"]["own"], checked["voters"] > 0) == (26, True)
    assert sum(len(np.load(one)["embedding"]) for one in Path("folder/outputs").iterdir()) == 40
    assert b"secret" not in b"".join(one.read_bytes() for one in Path("data").glob("node.sqlite*"))

    command("cache", "remove", "--all")
    node.kill()
    node.start()
    again = embed(texts + TEXTS[:1])
    assert again["reused"] == 40
    assert_right(vectors(), texts + TEXTS[:1])
    command("job", "report", again["job"]["id"], "--html", "report.html")
    assert command("verify", "report.html")["basis"] == again["basis"]
    for peer in net.network.parent.glob("node-*/*.sqlite*"):
        assert bytes.fromhex(copy) not in peer.read_bytes()

    command("job", "remove", done["job"]["id"], again["job"]["id"])
    assert not list(Path("data/submitted").iterdir())


@pytest.mark.long
def test_a_local_run_takes_what_this_machine_computed_for_a_project(net):
    embed(TEXTS[:10], "--audit", 0, "--quorum", 2)
    with paused(net):
        embed(TEXTS[10:30], "--own-cores", 1)
    done = embed(TEXTS[:30], "--local")
    assert (done["reused"], causes(done)) == (20, ["in_project"])
    assert_right(vectors(), TEXTS[:30])
