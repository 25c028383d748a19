"""The publisher's side of transcribe: windows, segments and subtitles."""

from __future__ import annotations

import json
from itertools import pairwise

import numpy as np
import pysubs2
import pytest

from p2pfleet import P2pfleetError
from p2pfleet.adapters.inputs.row_index import ROW_ERROR, OutputRow
from p2pfleet.adapters.models import read_parts
from p2pfleet.adapters.outputs.output_guard import OutputGuard
from p2pfleet.core.rules.comparison import TIE_MARGINS, TIED_CHOICES
from p2pfleet.jobs.convert import whisper_graph
from p2pfleet.jobs.convert.proof import Mismatch, _same_tokens
from p2pfleet.jobs.tasks import prepare_task
from p2pfleet.jobs.tasks.model_config import packed_tokenizer
from p2pfleet.jobs.tasks.sound.windows import NAME, RECORDING
from p2pfleet.jobs.tasks.transcribe import Transcribe, segments
from p2pfleet.jobs.tasks.transcribe.features import FeatureEncoder
from p2pfleet.jobs.tasks.transcribe.pauses import Detector, SpeechCutter
from p2pfleet.jobs.tasks.transcribe.subtitles import write_subtitles
from tests.sound import tiny
from tests.sound.tiny import END, FRENCH, RATE, STAMP, TRANSCRIBE, bursts, computed, wav


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny.whisper(tmp_path_factory.mktemp("whisper"))


def cut(model, samples, block=50_000):
    blocks = (samples[at : at + block] for at in range(0, len(samples), block))
    return list(SpeechCutter(Detector(model / "vad.onnx")).cut(blocks))


def test_the_graph_and_the_task_agree_on_the_format():
    for name in ("FRAMES", "PASSES", "LEVELS", "QUIETEST", "REST_FRAMES"):
        assert getattr(whisper_graph, name) == getattr(segments, name)
    assert whisper_graph.OUTPUTS[:2] == (TIED_CHOICES, TIE_MARGINS)


@pytest.mark.parametrize("block", [777, 50_000, 10**7])
def test_all_speech_is_sent_once_and_cut_at_pauses_and_silence_is_not_sent(model, block):
    silences = (np.zeros(seconds * RATE, np.float32) for seconds in (40, 5, 100))
    samples = np.concatenate(
        [one for n, gap in enumerate(silences) for one in (gap, bursts(70, n))]
    )
    windows, times = cut(model, samples, block), np.zeros(len(samples), int)
    for window in windows:
        pieces = [slice(start, start + size) for start, size in window.more["pieces"]]
        assert np.array_equal(window.item[0], np.concatenate([samples[one] for one in pieces]))
        assert len(window.item[0]) < 30 * RATE
        for one in pieces:
            times[one] += 1
    assert (times.max(), times[samples != 0].min()) == (1, 1)
    assert times.sum() < 215 * RATE
    assert not any(samples[one.end - 800 : one.end + 800].any() for one in windows[:-1])
    assert len(windows) <= 10


def test_speech_without_a_pause_is_cut_where_it_is_quietest(model):
    samples = np.random.default_rng(0).normal(0, 0.2, 40 * RATE).astype(np.float32)
    samples[22 * RATE : 22 * RATE + 4000] /= 4
    first, second = cut(model, samples)
    assert 22 * RATE < first.end == second.start < 22 * RATE + 4000


def test_a_minute_of_speech_has_at_most_1_1_mb():
    encoder = FeatureEncoder(np.ones((201, 80)), (-1, -1), 1)
    arrays = encoder.batch(encoder.encode([(bursts(20), 0)] * 3))
    assert 0.9e6 < sum(one.nbytes for one in arrays.values()) < 1.1e6


def test_a_folder_gives_timed_rows_and_bad_files_cost_their_own(model, tmp_path):
    folder = tmp_path / "in"
    data = wav(folder / "1.wav", np.r_[np.zeros(50 * RATE), bursts(100)]).read_bytes()
    wav(folder / "2 silence.wav", np.zeros(40 * RATE))
    (folder / "3 empty.wav").touch()
    (folder / "4 list.wav").write_text("#EXTM3U\n1.wav\n")
    (folder / "5 cut.wav").write_bytes(data[: 44 + 120 * RATE])

    rows = computed(Transcribe(language="French"), model, folder)

    assert list(rows[0])[:5] == ["file", "start", "end", "language", "text"]
    said = [row for row in rows if row["text"] and row["file"] == "1.wav"]
    assert {row["language"] for row in said} == {"fr"}
    assert (49 < said[0]["start"] < 52, said[-1]["end"] > 120) == (True, True)
    assert all(a["start"] <= a["end"] <= b["start"] for a, b in pairwise(said))
    faults = [row for row in rows if row["end"] is None]
    assert [(row["file"][0], row["start"], row["error"][:17]) for row in faults] == [
        ("2", 0, "no speech was fou"), ("3", 0, "the file is empty"), ("4", 0, "not a sound file "),
        ("5", 60, "the file is trunc"),
    ]  # fmt: skip


def test_a_windows_text_does_not_depend_on_its_unit(model, tmp_path):
    paths = [wav(tmp_path / f"{n}.wav", bursts(3 + n, n)) for n in range(17)]
    together = computed(Transcribe(), model, paths)
    assert len({row["text"] for row in together}) > 5
    alone = [row for path in paths[:4] for row in computed(Transcribe(), model, [path])]
    assert together[: len(alone)] == alone
    assert computed(Transcribe(translate=True), model, paths) != together


def test_wrong_options_and_models_are_refused(model, tmp_path):
    path = wav(tmp_path / "a.wav", bursts(2))
    with pytest.raises(P2pfleetError, match=r"'klingon'(.|\n)*en, fr"):
        prepare_task(Transcribe(language="klingon"), model, path, tmp_path)
    with pytest.raises(P2pfleetError, match="not a conversion of Whisper"):
        prepare_task(Transcribe(), tiny.birds(tmp_path / "m" / "birds.onnx"), path, tmp_path)
    with pytest.raises(P2pfleetError, match="srt, vtt"):
        Transcribe(subtitles="ass")


def test_only_a_large_model_keeps_its_weights_outside(model, tmp_path, monkeypatch):
    monkeypatch.setattr("p2pfleet.adapters.models.reading.MAX_FOLDED_DECODER_BYTES", 1)
    monkeypatch.setattr(whisper_graph, "SEPARATE_BYTES", 1)
    large, path = tiny.whisper(tmp_path / "large"), wav(tmp_path / "a.wav", bursts(9))
    outside = [bool(read_parts(one / "model.onnx", separate=True)[1]) for one in (model, large)]
    assert outside == [False, True]
    assert computed(Transcribe(), large, path) == computed(Transcribe(), model, path)


def test_the_proof_of_a_conversion_allows_other_tokens_only_after_a_near_tie():
    check, sure = {"tokens": [[1, 2, 3]], "silent": [-4.0]}, [5, 5, 5]
    assert _same_tokens(check, 0, "speech", [1, 2, 3], sure, [-4.0]) == 0
    assert _same_tokens(check, 0, "speech", [1, 8, 9], [5, 0.001, 5], [-4.0]) == 0
    with pytest.raises(Mismatch, match="token 8, not 2"):
        _same_tokens(check, 0, "speech", [1, 8, 3], sure, [-4.0])
    with pytest.raises(Mismatch, match="logits differ"):
        _same_tokens(check, 0, "speech", [1, 2, 3], sure, [-4.1])


def decoded(*passes, speech=((0, 20),), pieces=((0, 20),), scores=(-9, -0.2)):
    """Return the rows of a window. In ``passes`` a float is a time, and an integer a word."""
    tokens = np.full((3, 447), END)
    for row, some in zip(tokens, passes, strict=False):
        some = [STAMP + round(50 * one) if isinstance(one, float) else one for one in some]  # noqa: PLW2901
        row[: len(some) + 2] = FRENCH, TRANSCRIBE, *some
    spec = packed_tokenizer(json.loads(tiny.TOKENIZER.to_str()))
    about = tiny.SETTINGS | {"languages": {str(FRENCH): "fr"}, "rate": RATE, "tokenizer": spec}
    more = {
        "speech": (RATE * np.array(speech)).tolist(),
        "pieces": (RATE * np.array(pieces)).tolist(),
    }
    window = OutputRow(tokens.ravel(), json.dumps([0, "a", 0, 20 * RATE, more]), np.tile(scores, 3))
    columns = segments.SegmentDecoder(about).columns([window])
    names = "start", "end", "text", "flag"
    assert [bool(one) for one in columns[ROW_ERROR]] == [
        flag in ("repetition", "unfinished") for flag in columns["flag"]
    ]
    return list(zip(*(list(columns[name]) for name in names), strict=True))


def test_times_are_those_of_the_recording():
    rows = decoded([0.0, 1, 2, 4.0, 4.0, 3, 12.0, 12.0, 4, 19.0], pieces=((100, 12), (118, 8)))
    assert rows == [(100, 104, "w1 w2", None), (104, 112, "w3", None), (118, 125, "w4", None)]


def test_an_unfinished_segment_comes_from_the_next_pass_and_only_once():
    assert decoded([0.0, 1, 8.0, 8.0, 2], [0.0, 2, 3, 11.0]) == [
        (0, 8, "w1", None),
        (8, 19, "w2 w3", None),
    ]
    assert decoded(*[[0.0, n, 2.0, 2.0] for n in range(3)])[2:] == [
        (4, 6, "w2", None), (6, 20, None, "unfinished"),
    ]  # fmt: skip


def test_text_without_speech_and_loops_are_not_passed_as_speech():
    assert decoded([0.0, 1, 4.0, 10.0, 2, 12.0], speech=((0, 5),))[1] == (10, 12, None, "no speech")
    assert decoded([0.0, 1, 4.0], scores=(-0.1, -1.2)) == [(0, 4, None, "no speech")]
    assert decoded([0.0, *[1, 2] * 60, 9.0]) == [(0, 9, None, "repetition")]
    loop = [one for n in range(19) for one in (float(n), 1, 2, 3, n + 1.0)]
    assert [row[2:] for row in decoded(loop)] == [("w1 w2 w3", None)] + [(None, "repetition")] * 18
    assert [row[3] for row in decoded([*loop[:10], 2.0, 5, 19.0])] == [None] * 3


@pytest.mark.parametrize("form", ["srt", "vtt"])
def test_another_library_parses_the_subtitles(tmp_path, form):
    texts = ["Größe 今天", "word " * 30, "a <b>tag</b> {\\an8}\n\n1 --> 2", None, "next", "last"]
    batch = {
        RECORDING: [0, 0, 0, 0, 1, 2], NAME: ["x/a.wav"] * 4 + ["x/A.mp3", "../../con.wav"],
        "start": [0.5, 4, 36_000.25, 9, 1, 1], "end": [2, 10, 36_003, 9, 2, 2], "text": texts,
    }  # fmt: skip
    write_subtitles(form, tmp_path / "out", [batch], OutputGuard())
    names = sorted(str(one.relative_to(tmp_path / "out")) for one in tmp_path.rglob("*.*"))
    assert names == [f"{name}.{form}" for name in ("_con", "x/A.mp3", "x/a")]
    first, *long, last = pysubs2.load(tmp_path / "out" / names[-1])
    assert (first.start, first.end, first.text) == (500, 2_000, texts[0])
    assert (len(long), long[0].start, long[-1].end) == (2, 4_000, 10_000)
    assert " ".join(one.plaintext for one in long).split() == texts[1].split()
    assert (last.start, "tag" in last.text, "{\\b1}" in last.text) == (36_000_250, True, False)
