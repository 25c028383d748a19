"""Published models on real speech, against transformers and faster-whisper.

pytest -s -m long tests/sound/test_published.py
"""

from __future__ import annotations

import json
import os
import subprocess
from functools import cache
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
import soundfile
import soxr

from p2pfleet import P2pfleetError
from p2pfleet.convert import Converter, find_model
from p2pfleet.core.rules.comparison import TIED_CHOICES
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.task import prepare_task
from p2pfleet.tasks.transcribe import Transcribe
from p2pfleet.tasks.transcribe.pauses import Detector, SpeechCutter
from tests.sound import recordings
from tests.sound.recordings import RATE, words
from tests.sound.tiny import UNLIMITED, LoadedModel, arrays_from_bundle, computed, read_bundles, wav

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]
NAMES = "Dashwood", "Norland", "Digium", "Zoë Ng"
whispers = pytest.mark.parametrize("name", ["whisper-tiny", "whisper-base"])


@cache
def converted(name):
    return find_model(f"hf:openai/{name}", Transcribe(), Converter(lambda _: True)).onnx.parent


def library(function, model, files):
    python, script = (
        Converter(lambda _: True).python("the test"),
        Path(__file__).with_name("library.py"),
    )
    variables = os.environ | {"USE_HUB_KERNELS": "NO", "OMP_NUM_THREADS": "1"}
    return json.loads(
        subprocess.check_output([python, "-I", script, function, model, *files], env=variables)
    )


def text_of(rows):
    return " ".join(row["text"] for row in rows if row["text"])


@whispers
def test_short_recordings_get_the_tokens_of_transformers(name, tmp_path):
    prompts = ("basic-pbx-ivr-main", "en"), ("vm-intro", "es"), ("vm-intro", "fr")
    files = [wav(tmp_path / f"{one[1]}.wav", recordings.prompt(*one)) for one in prompts]
    files += recordings.read_sentences()[:3]
    found, model = [], LoadedModel(converted(name) / "model.onnx")
    for options in ({}, {"language": "en"}, {"translate": True}, {"vocabulary": NAMES}):
        task = Transcribe(mel_bits=16, **options)
        for file in files:
            (folder := tmp_path / str(len(found))).mkdir()
            ((_, unit),) = read_bundles(prepare_task(task, converted(name), file, folder).inputs)
            (folder / "model.onnx").unlink()
            tokens = model.run(arrays_from_bundle(unit, UNLIMITED))[TIED_CHOICES][0, 3:].tolist()
            found.append(tokens[: tokens.index(50257) + 1])
    assert found == library("tokens", f"openai/{name}", files)
    languages = {row["language"] for row in computed(Transcribe(), converted(name), files[:3])}
    assert languages == {"en", "es", "fr"}


@whispers
def test_a_long_recording_is_as_good_as_with_faster_whisper(name):
    file, script = recordings.long_recording()
    rows = computed(Transcribe(), converted(name), file)
    ours = recordings.word_errors(script, text_of(rows))
    theirs = recordings.word_errors(script, recordings.rival(name, file)["text"])
    print(f"\n{name}: {ours['wer']:.4f}; faster-whisper: {theirs['wer']:.4f}")
    assert ours["wer"] <= theirs["wer"] + 0.01
    assert all(one["end"] <= other["start"] for one, other in pairwise(rows))

    samples, _ = soundfile.read(file, dtype="float32")
    cutter = SpeechCutter(Detector(converted(name) / "vad.onnx"))
    starts = [window.start / RATE for window in cutter.cut(iter([samples]))][1:]
    cuts = [len(words(text_of([row for row in rows if row["start"] < at - 0.01]))) for at in starts]
    faults = [
        (kind, " ".join(words(text_of(rows))[max(0, start - 3) : end + 3]))
        for kind, start, end in ours["places"]
        if any(start <= cut <= end for cut in cuts)
    ]
    print(f"{len(cuts)} cuts; words lost or added beside one: {faults}")
    assert not faults


@whispers
def test_silence_noise_a_tone_and_music_give_no_text(name, tmp_path):
    noise, times = np.random.default_rng(0).normal(0, 0.1, 70 * RATE), np.arange(70 * RATE) / RATE
    sounds = [0 * noise, noise, noise / 30, np.sin(2 * np.pi * 440 * times) / 2]
    files = [
        wav(tmp_path / f"{n}-{s}.wav", one[: s * RATE])
        for n, one in enumerate(sounds)
        for s in (5, 70)
    ]
    with pytest.raises(P2pfleetError, match="no speech was found"):
        computed(Transcribe(), converted(name), files)
    speech = recordings.read_sentences()[1]
    rows = computed(Transcribe(), converted(name), [*recordings.music(), speech])
    assert {row["file"] for row in rows if row["text"]} == {str(speech)}
    rows = computed(Transcribe(vocabulary=NAMES, vad=False), converted(name), files)
    print([(row["text"], row["flag"], (row["flagged_text"] or "")[:40]) for row in rows])
    assert not set(words(text_of(rows))) & set(words(" ".join(NAMES)))


def test_speech_that_is_skipped_after_a_change_of_language_is_decoded_again(tmp_path):
    english, _ = soundfile.read(recordings.read_sentences()[0], dtype="int16")
    french = [recordings.prompt(one, "fr") for one in ("vm-intro", "demo-nogo")]
    file = wav(tmp_path / "a.wav", np.concatenate([*french, english]))
    rows = computed(Transcribe(), converted("whisper-tiny"), file)
    assert (rows[0]["language"], rows[-1]["language"]) == ("fr", "en")
    assert "Dashwood" in text_of(rows)


@whispers
def test_the_format_does_not_change_the_words(name, tmp_path):
    samples = recordings.prompt("basic-pbx-ivr-main") / 32768
    forms = [
        ("wav", RATE, 1, "PCM_16"), ("wav", 48_000, 2, "PCM_16"), ("wav", RATE, 1, "PCM_24"),
        ("wav", 44_100, 1, "FLOAT"), ("wav", 8_000, 1, "PCM_16"), ("mp3", 44_100, 2, None),
    ]  # fmt: skip
    texts = []
    for suffix, rate, channels, subtype in forms:
        sound = np.tile(soxr.resample(samples, RATE, rate)[:, None], channels)
        file = wav(tmp_path / f"a.{suffix}", sound, rate, subtype)
        texts.append(text_of(computed(Transcribe(), converted(name), file)))
    rates = [recordings.word_errors(texts[0], text)["wer"] for text in texts]
    print(f"\n{name}: {len(words(texts[0]))} words; {rates}")
    assert (rates[:4], max(rates) < 0.06) == ([0] * 4, True)


@pytest.mark.parametrize("family", ["AST", "AST-AudioSet", "Wav2Vec2", "Hubert"])
def test_a_classifier_with_random_weights_equals_its_pipeline(family, tmp_path):
    files = recordings.read_sentences()[:3]
    expected = library("classify", tmp_path / family, files)
    model = find_model(tmp_path / family, Classify(), Converter(lambda _: True))
    rows = computed(Classify(min_score=0), model, files)
    assert [
        {"label": row["label"], "score": pytest.approx(row["score"], abs=2e-4)} for row in rows
    ] == [one for some in expected for one in some]


def test_a_trained_encoder_equals_its_library():
    name, files = "facebook/wav2vec2-base-960h", recordings.read_sentences()[:2]
    model = find_model(f"hf:{name}", Embed(), Converter(lambda _: True))
    found = [row["embedding"] for row in computed(Embed(), model, files)]
    np.testing.assert_allclose(found, library("embed", name, files), atol=1e-4)
