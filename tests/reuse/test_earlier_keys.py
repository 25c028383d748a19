"""The rows of a data folder's earlier keys are reused, and stay the volunteers' rows."""

import shutil
from datetime import UTC, datetime
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pfleet import Client
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.evidence import writer
from p2pfleet.tasks.text.encoder import TextEncoder
from tests.e2e.local import publisher, running_testnet, wait_until
from tests.generation import tiny_model
from tests.reuse.commands import (
    TEXTS,
    assert_right,
    causes,
    command,
    embed,
    invoke,
    renew,
    vectors,
)
from tests.support.e2e.jobs import paused
from tests.support.e2e.key_changes import open_lab
from tests.support.e2e.rationed_fleet import stalling
from tests.support.jobs.reuse import once_computed
from tests.tasks import tiny

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore:model has no modules")]

lab = pytest.fixture(open_lab, name="lab")


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with running_testnet(tmp_path_factory.mktemp("keys") / "net", 2) as network:
        yield network


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))
    tiny.text_model(Path("model"))


@pytest.fixture
def node(net, tmp_path):
    with publisher(tmp_path / "data", net.network) as running:
        yield running


def interrupt():
    raise P2pfleetError("interrupted.", code=ExitCode.INTERRUPTED)


def interrupted(texts):
    with once_computed(0, interrupt):
        return embed(texts, code=ExitCode.INTERRUPTED)


def copies(done):
    return {part["job"] for part in done["job"]["parts"] if part["reused"]}


@pytest.mark.long
def test_a_project_keeps_its_volunteers_rows_through_a_replacement_and_a_recovery(
    lab, monkeypatch, capsys
):
    owner, texts = lab.start(), TEXTS[:1000]
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(owner.data_dir))
    volunteer = lab.join("volunteer")
    terms = "--quorum", 1, "--own-cores", 0, "--wait-for-peers"
    first = embed(texts, *terms)
    assert (first["basis"]["own"], first["basis"]["wrong_share_max"] > 0) == (0, True)
    volunteer.stop()
    owner.stop()

    command("project", "replace-key")
    again = embed(texts, "--quorum", 1)
    assert (again["reused"], causes(again)) == (1000, [])
    assert again["basis"] == command("verify", "out.parquet")["basis"] == first["basis"]

    job, (aside,) = first["job"]["id"], owner.data_dir.glob("identity-*")
    for words in ("show", job), ("results", job[:8], "--output", "old.parquet"):
        refused = invoke("job", *words)
        assert (refused.exit_code, f"--data-dir {aside}" in refused.output) == (2, True)
        assert "network" not in refused.output
    saved = command("job", "results", job, "--output", "old.parquet", "--data-dir", aside)
    assert ("firewall" in saved["said"], vectors("old.parquet")) == (False, vectors())

    lab.own("owner", "recover", lab.link, "--recovery-file", lab.recovery)
    with Client() as client:
        assert_right(client.embed("model", texts[::-1], quorum=1, progress=True), texts[::-1])
    assert " 1,000 of 1,000 rows " in capsys.readouterr().err


def test_the_evidence_says_that_volunteers_computed_the_copies(net, node):
    first = embed(TEXTS[:1000], "--quorum", 2)
    before = command("verify", "out.parquet")
    renew(node)
    done = embed(TEXTS[:1000], output="folder")
    job = done["job"]["id"]
    assert (done["reused"], done["basis"]) == (1000, first["basis"])
    voted = before["units"] - before["by_publishers_word"]
    assert command("job", "show", job)["account"]["replicas"] == {"2": voted}
    command("job", "report", job, "--html", "report.html")
    for results in "folder", "folder.table.parquet", "report.html":
        proved, said = command("verify", results), invoke("verify", results).output
        assert (proved["basis"], proved["copied"]) == (first["basis"], proved["units"])
        assert proved["by_publishers_word"] == before["by_publishers_word"] < proved["units"]
        assert "for an earlier key" in said
        for claim in "alone", "nobody voted", "0 volunteers", "was a newcomer":
            assert claim not in said
    assert command("verify", "folder")["format"] == 6
    assert command("job", "show", job)["account"]["course"]["first_certified_ms"] is None
    page = Path("report.html").read_text()
    assert ("for an earlier key" in page, "nodes that voted" in page) == (True, False)
    assert page.count(">publisher</td>") < len(
        Path("folder/certificates.jsonl").read_text().split()
    )
    for peer in net.network.parent.glob("node-*/*.sqlite*"):
        assert bytes.fromhex(*copies(done)) not in peer.read_bytes()


def test_stricter_checks_and_local_runs_refuse_the_copies_as_they_did_the_originals(node):
    embed(TEXTS[:20], "--quorum", 1, "--audit", 0)
    embed(TEXTS[20:1020], "--quorum", 2)
    renew(node)
    assert embed(TEXTS[:1020], "--quorum", 1, "--audit", 0)["reused"] == 1020
    for texts, options, cause in (
        (TEXTS[:10], (), "quorum"),
        (TEXTS[10:20], ("--local",), "in_project"),
        (TEXTS[20:40], ("--max-wrong", "5%"), "max_wrong"),
    ):
        done = embed(texts, *options, output=f"{cause}.parquet")
        assert (done["reused"], causes(done)) == (0, [cause])
    assert embed(TEXTS[40:50], "--anew")["reused"] == 0


def test_a_copy_cannot_claim_that_the_publisher_executed_it(node, monkeypatch):
    embed(TEXTS[:20], "--quorum", 1, "--audit", 0)
    renew(node)
    node.stop()

    def boasting(*given, real=writer.restated):
        basis = real(*given)
        return basis | {"executed": basis["settled"]}

    monkeypatch.setattr(writer, "restated", boasting)
    embed(TEXTS[:20], "--quorum", 1, "--audit", 0)
    assert "executions by the publisher" in command("verify", "out.parquet", code=1)["problems"][0]


@pytest.mark.long
def test_answers_of_an_earlier_key_keep_the_date_of_their_template(node, monkeypatch):
    def generate(day):
        clock = Mock(now=lambda: datetime(2027, 3, day, 12, tzinfo=UTC))
        monkeypatch.setattr("p2pfleet.tasks.text.chat_template.datetime", clock)
        done = command("generate", "chat", "in.txt", "--max-tokens", 3, "--output", "out.csv")
        return done["reused"], done["basis"], Path("out.csv").read_text()

    tiny_model.write_model(Path("chat"), "{{ strftime_now('%d') }}" + tiny_model.TEMPLATE)
    Path("in.txt").write_text("\n".join(TEXTS[:6]))
    _, basis, answers = generate(1)
    renew(node)
    assert generate(9) == (6, basis, answers)


@pytest.mark.long
def test_own_rows_of_an_earlier_key_stay_own(net, node):
    embed(TEXTS[:10], "--local")
    with paused(net):
        embed(TEXTS[:30], "--own-cores", 1)
    command("cache", "remove", "--all")
    renew(node)
    assert embed(TEXTS[:10], "--quorum", 3)["reused"] == 10
    done, proved = embed(TEXTS[:30]), command("verify", "out.parquet")
    assert (done["reused"], proved["basis"]["wrong_share_max"], proved["copied"]) == (30, 0, 0)
    assert embed(TEXTS[:30], "--local")["reused"] == 30


@pytest.mark.long
@pytest.mark.parametrize("cancelled", [True, False], ids=["cancelled", "abandoned"])
def test_the_settled_rows_of_an_unfinished_task_are_reused(net, node, monkeypatch, cancelled):
    monkeypatch.setattr(TextEncoder, "rows_per_unit", lambda *_: 1)
    terms = "--quorum", 2, "--audit", 0, "--batch", 2
    with stalling(net, 600):  # so between 176 and 600 of the 1,024 rows get two votes
        with once_computed(0.1, interrupt):
            job = embed(TEXTS, *terms, code=ExitCode.INTERRUPTED)["job"]["id"]
        if cancelled:
            command("job", "cancel", job)
        settled = command("job", "show", job)["rows"]["settled"]
        renew(node)
    done = embed(TEXTS, *terms)
    assert 0 < settled <= done["reused"] < len(TEXTS)
    assert_right(vectors(), TEXTS)
    assert command("verify", "out.parquet")["basis"] == done["basis"]


@pytest.mark.long
def test_a_job_is_copied_once_and_its_copy_outlasts_the_subfolder(net, node):
    embed(TEXTS[:100])
    aside = renew(node)
    trial = embed(TEXTS[:5], output="trial.parquet")
    command("job", "remove", trial["job"]["id"])
    assert not list(Path("data/submitted").iterdir())
    with paused(net):
        job = interrupted(TEXTS[:110])["job"]["id"]
    begun = {"job": command("job", "show", job)}
    shutil.rmtree(aside)
    done = embed(TEXTS[:110])
    assert (done["job"]["id"], copies(done)) == (job, copies(begun))

    renew(node)
    assert embed(TEXTS[:110])["reused"] == 110
    assert_right(vectors(), TEXTS[:110])
    done = embed(TEXTS[200:300])
    assert causes(done) == ["rows"]
    shutil.rmtree(renew(node))
    assert causes(embed(TEXTS[200:300])) == ["deleted"]


@pytest.mark.long
def test_commands_name_the_subfolder_of_a_job_that_peers_tell_the_new_key_of(net, node):
    def knows(client):
        return any(one["id"] == job for one in client.call("jobs"))

    with paused(net):
        job = interrupted(TEXTS[10:20])["job"]["id"]
        wait_until("a volunteer knows the job", lambda: knows(net.client(0)))
        aside = renew(node)
        wait_until("the new key hears of the job", lambda: knows(node.client))
    for words, code in (
        (("job", "show", job), 0),
        (("job", "results", job, "--output", "old.parquet"), 2),
        (("job", "report", job, "--html", "old.html"), 2),
        *((("job", verb, job), 2) for verb in ("cancel", "pause", "resume", "retry", "remove")),
        (("job", "set", job, "--priority", "high"), 2),
        (("unit", "show", job), 2),
    ):
        done = invoke(*words)
        assert f"--data-dir {aside} and --network" in done.output, (words, done.output)
        assert done.exit_code == code, words


def test_a_new_key_does_not_replace_the_evidence_that_a_lost_one_signed(node):
    done = embed(TEXTS[:10], output="folder")["job"]
    node.stop()
    Path("data/identity.key").unlink()
    assert invoke("job", "results", done["id"], "--output", "folder").exit_code == 6
    command("identity", "renew")
    (aside,) = Path("data").glob("identity-lost-*")
    place = "--data-dir", aside, "--network", "data/network.toml"
    for results, code in ("folder.table.parquet", 0), ("folder", 2):
        saved = invoke("job", "results", done["id"], "--output", results, *place)
        assert (saved.exit_code, "no other key can sign" in saved.output) == (code, True)
        assert "their proof" not in saved.output
        command("verify", results, "--publisher", done["publisher"])


@pytest.mark.long
def test_a_run_says_why_it_leaves_rows_of_an_earlier_key(lab, node):
    embed(TEXTS[:10], "--private", output="private.parquet")
    embed(TEXTS[10:20], output="other.parquet")
    job = embed(TEXTS[20:30])["job"]["id"]
    (answer,) = node.client.call("answers", job=job, units=[0])
    aside = renew(node)
    output = aside / Path(answer["path"]).relative_to(node.data_dir)
    output.rename("away")
    assert causes(embed(TEXTS[:10], "--private", output="private.parquet")) == ["earlier_private"]
    assert causes(embed(TEXTS[30:40], output="other.parquet")) == ["rows"]
    assert causes(embed(TEXTS[20:22])) == ["gone"]
    Path("away").rename(output)
    assert embed(TEXTS[20:30])["reused"] == 10, "a copy gets the outputs that it lacks"
    assert_right(vectors(), TEXTS[20:30])

    node.stop()
    lab.own("other", "new", "Other", "--about", "about.md", "--contact", "b@example.org")
    shutil.copytree(aside, Path("other", aside.name))
    shutil.copy("data/row-keys.sqlite", "other")
    done = embed(TEXTS[10:20], "--data-dir", "other", "--own-cores", 1, output="other.csv")
    assert (done["reused"], causes(done)) == (0, ["earlier_network"])

    node.start()
    (aside / "node.sqlite").write_bytes(b"junk" * 2000)
    assert causes(embed(TEXTS[10:20], output="new.parquet")) == ["gone"]
