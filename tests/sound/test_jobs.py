"""Jobs with sound on real nodes: two numeric classes, a tab, a liar, and near ties."""

from __future__ import annotations

import os
import subprocess
from contextlib import ExitStack, closing

import numpy as np
import pysubs2
import pytest

from p2pfleet import Client
from p2pfleet.convert import Converter, find_model
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.local.fork_server import ForkServer
from p2pfleet.runtime.executor.comparison import verdict
from p2pfleet.tables.inputs.evidence import stated_of
from p2pfleet.tables.outputs.output_guard import sha256_of
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.task import prepare_task
from p2pfleet.tasks.transcribe import Transcribe
from tests.e2e import local
from tests.e2e.tabs import gateway
from tests.masked_cpus.package import build
from tests.sound import recordings, tiny
from tests.sound.tiny import bursts, computed, wav
from tests.support.browser.visitors import LOOP, items, meanwhile, tabs
from tests.support.e2e.liars import outputs_on, table
from tests.support.e2e.masked_nodes import MaskedNode, Network, masked_network
from tests.support.models.processors import (
    here,
    older_cpu,  # noqa: F401
)
from tests.support.models.waveforms import NAMES, SIZE, noise, plain
from tests.support.waiting import wait_until
from tests.tasks.tiny import text_model

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore::p2pfleet.JobWarning")]


def clips(folder, count):
    for number in range(count):
        wav(folder / f"{number}.wav", bursts(2 + number % 5, number))
    return folder


def test_the_clients_return_rows_with_their_times(tmp_path):
    model, birds = tiny.whisper(tmp_path / "whisper"), tiny.birds(tmp_path / "m" / "birds.onnx")
    paths = [wav(tmp_path / "a.wav", bursts(50)), tmp_path / "missing.wav"]
    calls = [str(wav(tmp_path / "b.wav", noise(10 * SIZE), 1_000)), str(paths[1])]
    with Client.local(2) as client:
        *said, lost = transcript = client.transcribe(
            model, paths, subtitles="vtt", subtitles_dir=tmp_path / "s"
        )
        found = client.classify(birds, calls, rate=1_000, overlap=1, min_score=0.5, labels=NAMES)
        vectors = client.embed(birds, calls, rate=1_000)

    assert [one.length_s for one in transcript.recordings] == [50, 0]
    expected = computed(Transcribe(), model, paths)[:-1]
    assert [(s.start, s.end, s.text) for s in said] == [
        (r["start"], r["end"], r["text"]) for r in expected
    ]
    assert (lost.document, lost.file, lost.end, "No such" in lost.error) == (
        1,
        str(paths[1]),
        None,
        True,
    )
    assert len(pysubs2.load(tmp_path / "s" / "a.vtt")) == sum(bool(one.text) for one in said)
    expected = computed(Classify(rate=1_000, overlap=1, min_score=0.5, labels=NAMES), birds, calls)
    assert [(one.start, one.label, one.error) for one in found] == [
        (row["start"], row["label"], row["error"]) for row in expected
    ]
    assert (vectors["start"].tolist(), vectors["document"][-1]) == ([*range(0, 30, 3), 0], 1)
    right = plain(birds, noise(10 * SIZE), SIZE, "embeddings")
    np.testing.assert_allclose(vectors["embedding"], [*right, [np.nan] * 6], atol=1e-5)


@pytest.mark.long
def test_window_is_the_length_of_a_sound_and_keeps_its_meaning_for_texts(tmp_path):
    wav(tmp_path / "in" / "a.wav", noise(7_000), 1_000)
    (tmp_path / "t.csv").write_text("text\nred cat\n")
    sound = tiny.birds(tmp_path / "birds.onnx"), tmp_path / "in", "--rate", "1000"
    texts = text_model(tmp_path / "m", pooled="logits"), tmp_path / "t.csv"
    seconds = []
    with local.running_testnet(tmp_path / "net", 2) as net:
        where = "--data-dir", tmp_path / "data", "--network", net.network
        for given in (sound, (*sound, "--reveal-window", "7"), texts):
            done = local.document(
                "classify",
                *given,
                "--window",
                "3",
                *where,
                "--output",
                tmp_path / "o.csv",
                "--anew",
            )
            seconds.append(done["terms"]["window_s"])
    assert (seconds[0] != 3, seconds[1:]) == (True, [7, 3])


@pytest.mark.long
def test_a_long_recording_is_published_in_parts_and_gets_one_file_of_subtitles(tmp_path):
    model, file = tiny.whisper(tmp_path / "whisper"), wav(tmp_path / "in" / "a.flac", bursts(5_600))
    with local.running_testnet(tmp_path / "net", 2) as net:
        where = "--data-dir", tmp_path / "data", "--network", net.network
        options = "--output", tmp_path / "t.csv", "--subtitles", "srt", "--quorum", "1"
        done = local.document("transcribe", model, file.parent, *options, *where)
        local.document("job", "results", done["job"]["id"], "--output", tmp_path / "a.srt", *where)
    assert (tmp_path / "a.srt").read_bytes() == (tmp_path / "t-subtitles/a.srt").read_bytes()
    assert (len(done["job"]["parts"]) > 1, done["subtitles"]) == (
        True,
        str(tmp_path / "t-subtitles"),
    )
    said = [row for row in table(tmp_path / "t.csv") if row["text"]]
    starts, cues = (
        [float(row["start"]) for row in said],
        pysubs2.load(tmp_path / "t-subtitles/a.srt"),
    )
    assert (starts == sorted(starts), starts[0] < 30, starts[-1] > 5_500) == (True, True, True)
    assert [w for cue in cues for w in cue.plaintext.split()] == " ".join(
        r["text"] for r in said
    ).split()


@pytest.mark.long
def test_a_local_job_leaves_its_text_and_errors_under_any_name(tmp_path):
    model, file = tiny.whisper(tmp_path / "whisper"), wav(tmp_path / "a.flac", bursts(20))
    file.write_bytes(file.read_bytes()[:-50_000])
    expected, out = computed(Transcribe(), model, file), tmp_path / "new" / "er"
    words = " ".join(row["text"] or "" for row in expected).split()
    assert words
    assert expected[-1]["error"]
    for name, options, subtitles in (
        ("a.vtt", (), "a.vtt"),
        ("all", ("--subtitles", "srt"), "all-subtitles/a.srt"),
    ):
        done = local.p2pfleet(
            "transcribe", model, file, "--output", out / name, *options, "--local"
        )
        assert done.returncode == 0, done.stderr
        assert [w for cue in pysubs2.load(out / subtitles) for w in cue.plaintext.split()] == words
        assert table(out / f"{name}.table.csv")[-1]["error"] == expected[-1]["error"]
        assert f"an error; see {out / name}.table.csv" in done.stderr


def test_each_recording_is_accounted_for_and_doubtful_ones_are_named(tmp_path):
    model, folder = tiny.whisper(tmp_path / "whisper"), tmp_path / "in"
    hum = np.sin(np.arange(40 * tiny.RATE)) * 0.009
    wav(folder / "=hum.wav", hum), (folder / "empty.wav").touch()
    wav(folder / "talk.wav", np.r_[hum * 9, hum * 0])
    done = local.document("transcribe", model, folder, "--output", tmp_path / "t.csv", "--local")
    assert done["recordings"] == str(tmp_path / "t-recordings.csv")
    noise, empty, talk = table(tmp_path / "t-recordings.csv")
    assert (noise["file"], float(noise["length_s"]), float(noise["speech_s"])) == (
        "'=hum.wav",
        40,
        0,
    )
    assert float(noise["other_sound_s"]) == pytest.approx(40, abs=1)
    assert empty["listen"] == "the file is empty"
    assert (float(talk["length_s"]), round(float(talk["speech_s"]))) == (80, 40)
    assert round(float(talk["text_s"]) + float(talk["flagged_s"])) == 40
    assert float(talk["flagged_s"]) > 0
    assert done["rows"]["failed"] == 2, "a window with a flagged segment has a result"
    assert any("listen to '=hum.wav'" in one and "39.7 s" in one for one in done["warnings"])


@pytest.mark.long
@here
def test_near_ties_neither_stall_a_job_nor_lower_a_record(tmp_path, older_cpu):  # noqa: F811
    """Every word has a twin that differs in the last digits, so the classes often disagree."""
    model, folder = tiny.whisper(tmp_path / "whisper", twins=3e-7), clips(tmp_path / "in", 16)
    packages = {"native": build("native", tmp_path / "native"), "avx": older_cpu}
    files = prepare_task(Transcribe(), model, folder, tmp_path)
    pairs = zip(*(outputs_on(one, files) for one in packages.values()), strict=True)
    assert {verdict(*pair, Tolerance()) for pair in pairs} - {"same"} == {"near"}

    with masked_network(tmp_path, packages, each=1) as network:
        where = "--data-dir", network.owner.data_dir, "--own-cores", "0", "--quorum", "2"
        local.document("transcribe", model, folder, "--output", tmp_path / "t.csv", *where)
        (job,) = network.owner.client.call("jobs")
        assert (job["state"], job["failed"], len(network.voters(job))) == ("completed", 0, 2)
        assert not any(network.contradicted().values())
    rows, own = table(tmp_path / "t.csv"), computed(Transcribe(), model, folder)
    texts = [{(row["file"], row["text"] or "") for row in side} for side in (rows, own)]
    differing, bound = {file for file, _ in texts[0] ^ texts[1]}, job["basis"]["wrong_share_max"]
    assert len(differing) <= 16 * (1 if bound is None else bound)


@pytest.mark.long
@here
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", ["random", "birds", "whisper-tiny"])
def test_two_classes_and_a_tab_complete_a_job_and_a_liar_is_caught(tmp_path, older_cpu, name):  # noqa: F811
    task, folder, words = Transcribe(), clips(tmp_path / "in", 8), ["transcribe"]
    lie = {"bundle.js": (LOOP, f"{LOOP} data[{2 * (name == 'birds')}] ^= 33;")}
    if name == "birds":
        model, task = tiny.birds(tmp_path / "m" / "birds.onnx"), Classify(rate=1_000, overlap=1)
        words = ["classify", "--rate", "1000", "--overlap", "1"]
    elif name == "random":
        model = tiny.whisper(tmp_path / "whisper")
    else:
        model = find_model(f"hf:openai/{name}", task, Converter(lambda _: True)).onnx.parent
        folder = recordings.read_sentences()[0].parent
    with gateway.project(tmp_path) as project, ExitStack() as stack:
        node, starter = project.colleague, stack.enter_context(closing(ForkServer()))
        older = MaskedNode(tmp_path / "older", project.network.network_file, older_cpu)
        older.begin(starter)
        stack.callback(older.stop)
        wait_until("it has joined", lambda: len(Network(node, []).classes()) == 2)
        classes = Network(node, []).classes()
        assert len(set(classes.values())) == 2
        honest, liar = stack.enter_context(tabs(project, [None, lie]))
        where = "--output", tmp_path / "t.csv", "--data-dir", node.data_dir
        terms = "--quorum", "3", "--own-cores", "0"
        command = [*local.COMMAND, *words, model, folder, *where, *terms]
        with subprocess.Popen(command) as process:
            try:
                for page in (honest, liar) if name == "whisper-tiny" else ():
                    page.get_by_text("more than you agreed to download").wait_for(timeout=120_000)
                    page.reload()
                    page.get_by_role("button", name="Start").click()
                # Until then the quorum needs the liar, so it does get work.
                wait_until("a lie", lambda: liar.wait_for_timeout(100) or items(liar), 200)
                project.network.ask(0, "resume")
                assert meanwhile(honest, process.wait, 600) == 0
            finally:
                process.kill()
        (job,) = local.own_jobs(node.client)
        assert items(honest)
        assert Network(node, []).voters(job) >= classes.keys()
        caught = {row["peer"] for row in node.client.call("reputation") if row["contradicted"]}
        assert (len(caught), caught & classes.keys()) == (1, set())
        local.document("verify", tmp_path / "t.csv", "--data-dir", node.data_dir)
    column = "label" if name == "birds" else "text"
    expected = [row[column] or "" for row in computed(task, model, folder)]
    assert [row[column] for row in table(tmp_path / "t.csv")] == expected


def test_a_repeated_command_keeps_edits_and_a_limit_keeps_the_full_results(tmp_path):
    model, folder = tiny.whisper(tmp_path / "whisper"), clips(tmp_path / "in", 3)
    command = "transcribe", model, folder, "--local", "--subtitles", "srt"
    command += "--output", tmp_path / "t", "--vocabulary", "w1"
    assert "kept" not in local.document(*command)
    (edited := tmp_path / "t-subtitles" / "0.srt").write_text("mine")
    (folder / "2.wav").unlink()
    again = local.document(*command)
    assert ([one["copy"] for one in again["kept"]], again["job"]["reused"]) == ([str(edited)], 2)
    assert sorted(os.listdir(edited.parent)) == ["0.srt", "1.srt"]
    assert local.document(*command, "--limit", "1")["limit"] == 1
    assert {row["file"] for row in table(tmp_path / "t.table.csv")} == {"0.wav"}
    assert {row["file"] for row in table(tmp_path / "t.table.kept-1.csv")} == {"0.wav", "1.wav"}
    assert stated_of(tmp_path / "t.table.csv").sha256 == sha256_of(tmp_path / "t.table.csv")
    assert edited.read_text() == "mine"
    for name in ("t", "t.kept-1", "t.table.kept-1.csv"):
        local.document("verify", tmp_path / name)
