"""The publisher's side of transcribe: windows, inputs and subtitles."""

from __future__ import annotations

import hashlib
from itertools import pairwise

import numpy as np
import pysubs2
import pytest
from tokenizers import Tokenizer, pre_tokenizers

from p2pfleet import P2pfleetError
from p2pfleet.convert import whisper_graph
from p2pfleet.convert.proof import Mismatch, _same_tokens
from p2pfleet.core.rules.comparison import TIE_MARGINS, TIED_CHOICES
from p2pfleet.models import read_parts
from p2pfleet.publishing.node.submit.fitting_bench import DEFAULT_NODE, FittingBench
from p2pfleet.publishing.node.submit.limits import Usage, fitted
from p2pfleet.publishing.node.submit.model.job_model import JobModel
from p2pfleet.tables.outputs.output_guard import OutputGuard
from p2pfleet.tasks.sound.windows import NAME, RECORDING
from p2pfleet.tasks.task import prepare_task
from p2pfleet.tasks.transcribe import Transcribe, graph_format
from p2pfleet.tasks.transcribe.features import FeatureEncoder
from p2pfleet.tasks.transcribe.pauses import GAP_OF_FORMAT_1, Detector, SpeechCutter
from p2pfleet.tasks.transcribe.subtitles import write_subtitles
from p2pfleet.tasks.transcribe.vocabulary import prompt_tokens, vocabulary_text
from tests.sound import tiny
from tests.sound.tiny import FRENCH, RATE, TRANSCRIBE, bursts, computed, wav
from tests.support.requests import flat_request


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return tiny.whisper(tmp_path_factory.mktemp("whisper"))


def cut(model, samples, block=50_000, **options):
    blocks = (samples[at : at + block] for at in range(0, len(samples), block))
    return list(SpeechCutter(Detector(model / "vad.onnx"), **options).cut(blocks))


def test_the_graph_and_the_task_agree_on_the_format():
    theirs = vars(whisper_graph.schedule) | vars(whisper_graph.decoding) | vars(whisper_graph)
    for name in set(filter(str.isupper, vars(graph_format))) - {"RATE", "HOP", "TICK", "HEADER"}:
        assert theirs[name] == getattr(graph_format, name)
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


def test_8_bits_are_the_16_rounded():
    found = []
    for bits in (8, 16):
        encoder = FeatureEncoder(np.eye(201, 80), (-1, -1), 1, [0], bits)
        found.append(encoder.batch(encoder.encode([(bursts(20), 0)] * 3))["mels"][0])
    (coarse,), (high, low) = (one.astype(int) for one in found)
    assert [one.nbytes for one in found] == [480_720, 961_440]
    assert np.array_equal(coarse, np.minimum(255, high + (low >= 128)))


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
    monkeypatch.setattr("p2pfleet.models.reading.MAX_FOLDED_DECODER_BYTES", 1)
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


def first_passes(task, model, source, folder):
    """Return the header and the tokens of each pass, for the windows by length."""
    folder.mkdir()
    files, found = prepare_task(task, model, source, folder), {}
    for _, bundle in tiny.read_bundles(files.inputs):
        unit = tiny.arrays_from_bundle(bundle, tiny.UNLIMITED)
        (row,) = tiny.LoadedModel(files.model).run(unit)[TIED_CHOICES]
        found[int(unit["windows"][0, 5])] = row.reshape(whisper_graph.PASSES, -1)
    return [found[key] for key in sorted(found)]


@pytest.mark.parametrize(("lead", "expected"), [(1.0, "en"), (3.0, "fr")])
def test_a_short_utterance_takes_its_recordings_language_unless_the_model_is_sure(
    tmp_path, monkeypatch, lead, expected
):
    """The model hears English where sound goes on after 5 s, and else French, by ``lead``."""
    g, layers = whisper_graph.Builder, whisper_graph.Whisper
    decode, cross_cache = layers.decode, layers.cross_cache

    def encode(self, features):
        nonlocal g
        g = self._g
        late = g.ReduceMax(g.Slice(features, [500], [3000], [2]), keepdims=0)
        odds = g.Where(g.Greater(late, g.ReduceMin(features, keepdims=0)), -9.0, lead)
        return g.Expand(odds, [1500, tiny.WIDTH])

    def decode_language(self, given, past, cross):
        scores, present = decode(self, given, past, cross)
        tokens, odds = g.Range(0, tiny.STAMP + 1501, 1), g.Gather(g.Flatten(cross[0]), [0], axis=1)
        scores = g.Where(g.Equal(tokens, tiny.ENGLISH), 0.0, scores)
        return g.Where(g.Equal(tokens, FRENCH), odds, scores), present

    monkeypatch.setattr(layers, "encode", encode)
    monkeypatch.setattr(layers, "decode", decode_language)
    monkeypatch.setattr(
        layers,
        "cross_cache",
        lambda self, x: [g.Reshape(x, [2, -1, 1500]), cross_cache(self, x)[1]],
    )
    model, pause = tiny.whisper(tmp_path / "m"), np.zeros(15 * RATE)
    path = wav(tmp_path / "a.wav", np.r_[bursts(1), pause, bursts(12), pause, bursts(1, 1)])
    first, *_, last = (one for one in computed(Transcribe(), model, path) if one["language"])
    assert (first["end"] < 2, last["start"] > 42) == (True, True)
    assert (first["language"], last["language"]) == (expected, expected)
    assert {row["language"] for row in computed(Transcribe(language="en"), model, path)} <= {
        "en",
        None,
    }


def test_a_vocabulary_changes_the_tokens_but_not_the_language(model, tmp_path):
    path = wav(tmp_path / "a.wav", bursts(3))
    (plain,), (prompted,) = (
        first_passes(Transcribe(vocabulary=one), model, path, tmp_path / f"in{one}")
        for one in ("", "w5")
    )
    assert plain[0, :4].tolist() == prompted[0, :4].tolist()
    assert plain[0, 4:12].tolist() != prompted[0, 4:12].tolist()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_vocabulary_may_be_a_text_a_list_or_a_file(tmp_path, encoding):
    (file := tmp_path / "names.txt").write_bytes("Zoe\u0308 Ng \r\n\r\nONNX,\r\n".encode(encoding))
    forms = "Zoë Ng, ONNX", ["Zoë Ng", "ONNX"], np.array(["Zoë Ng", "ONNX"]), file, str(file)
    assert set(map(vocabulary_text, forms)) == {"Zoë Ng, ONNX"}


def test_a_model_for_english_reads_no_language_and_no_task(tmp_path):
    model, path = tiny.whisper(tmp_path / "m", english=True), wav(tmp_path / "a.wav", bursts(3))
    ((first, *_),) = first_passes(Transcribe(), model, path, tmp_path / "job")
    # The model ends at position 14, so only the start token stands before its first timestamp.
    assert (first[3], first[4] >= tiny.STAMP, list(first[4:]).index(tiny.END)) == (
        tiny.START,
        True,
        14,
    )
    assert {row["language"] for row in computed(Transcribe(), model, path)} == {"en"}


def test_a_wrong_vocabulary_is_refused():
    for given, reason in (
        ("missing.txt", "missing.txt"),
        ([1], "list of texts"),
        ("\udcff", "UTF-8"),
    ):
        with pytest.raises(P2pfleetError, match=reason):
            Transcribe(vocabulary=given)
    tokenizer = Tokenizer.from_str(tiny.TOKENIZER.to_str())
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.add_special_tokens(["<|endoftext|>"])
    assert prompt_tokens("w1 " * 7, tokenizer, tiny.SETTINGS)[1:] == [1] * 7 + [tiny.START]
    for given, reason in (("w1 " * 8, "8 tokens; the model takes 7"), ("<|endoftext|>", "control")):
        with pytest.raises(P2pfleetError, match=reason):
            prompt_tokens(given, tokenizer, tiny.SETTINGS)


def test_a_conversion_of_release_0_4_0_gets_the_inputs_of_that_release(model):
    encoder = FeatureEncoder(np.array(tiny.SETTINGS["filters"]), (-1, TRANSCRIBE), 1)
    arrays = encoder.batch(encoder.encode([one.item for one in cut(model, bursts(70))]))
    data = b"".join(one.tobytes() for one in arrays.values())
    assert hashlib.sha256(data).hexdigest()[:16] == "d600ae41d603a2af"


def test_the_time_limit_allows_for_windows_that_take_many_passes(model):
    request, limits = flat_request("m", (), "job"), []
    for name in ("vad.onnx", "model.onnx"):
        bench = FittingBench(JobModel((model / name).read_bytes()), request, None, DEFAULT_NODE)
        limits += (
            fitted(request, bench.usage | Usage(cpu_ms=ms)).limits.cpu_s for ms in (15_000, 600_000)
        )
    assert limits == [60, 3600, 600, 3600]


def test_without_the_detector_loud_sound_must_get_a_text_or_a_flag(model, tmp_path):
    hum = np.sin(np.arange(10 * RATE, dtype=np.float32)) * 0.009
    (window,) = cut(model, np.r_[hum * 2, hum, hum / 10], everything=True)
    assert round(window.more["detected"][-1][1] / RATE) == 10
    assert (round(window.item.speech[-1][1] / RATE), window.item.speech) == (
        20,
        window.more["sound"],
    )
    rows = computed(Transcribe(vad=False), model, wav(tmp_path / "a.wav", np.tile(hum, 2)))
    assert rows[-1]["end"] > 19


def test_words_on_both_sides_of_a_long_pause_share_no_window(model):
    samples = np.tile(np.r_[bursts(1), np.zeros(5 * RATE, np.float32)], 6)
    assert (len(cut(model, samples)), len(cut(model, samples, gap=GAP_OF_FORMAT_1))) == (6, 1)


def test_a_byte_of_a_file_name_that_is_not_utf_8_makes_no_folder(tmp_path):
    rows = {RECORDING: [0], NAME: ["caf\\xe9.wav"], "start": [0], "end": [1], "text": ["a"]}
    write_subtitles("srt", tmp_path, [rows])
    assert (tmp_path / "caf_xe9.srt").is_file()


def test_loud_sound_without_speech_is_counted_and_a_quiet_room_is_not(model):
    hum = np.sin(np.arange(20 * RATE, dtype=np.float32)) * 0.009
    samples = np.r_[hum[: 9 * RATE] * 2, hum, hum / 10, hum[: RATE // 50], hum / 10]
    more = cut(model, samples)[-1].more
    assert (more["length"], round(more["other_sound"] / RATE)) == (
        len(samples),
        19,
    )  # whole seconds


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
