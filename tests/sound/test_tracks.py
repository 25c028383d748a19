"""Channels, sound tracks, and the rows and messages for gaps."""

from __future__ import annotations

import subprocess

import numpy as np
import pytest

from p2pfleet.tasks.embed import Embed
from p2pfleet.tasks.listing import resolved
from p2pfleet.tasks.medium import SOUNDS, TEXTS
from p2pfleet.tasks.sound.findings import Findings, Remark
from p2pfleet.tasks.sources import BadItem
from p2pfleet.tasks.task import prepare_task
from tests.sound.tiny import RATE, birds, computed, wav
from tests.support.jobs.sound import chord, needs_ffmpeg, read


def noise(*shape):
    return np.random.default_rng(0).normal(0, 0.1, shape).astype(np.float32)


@pytest.mark.parametrize("channels", [1, 2, 3, 6, 7, 8, 12])
def test_ordinary_channels_give_the_bits_of_their_mean(tmp_path, channels):
    samples = noise(9 * RATE, channels)
    samples[:9] = -0.0
    path, found = wav(tmp_path / "a.wav", samples, subtype="FLOAT"), Findings()
    assert read(path, None, found).tobytes() == samples.mean(axis=1).tobytes()
    assert not found.remarks


def test_a_channel_is_heard_while_it_is_inverted_and_afterwards(tmp_path):
    voice, found = chord(RATE, 12), Findings()
    signs = np.repeat([1, -0.97, 1], 4 * RATE)
    path = wav(tmp_path / "a.wav", np.c_[voice, signs * voice] + noise(len(voice), 2) / 5)
    assert np.std(read(path, None, found) - voice) < 0.02
    assert found.remarks == {Remark.INVERTED}


def two_tracks(folder, options=""):
    """Return a file with sound from 0 to 2 s on one track, and from 4 to 6 s on another."""
    voice, path = wav(folder / "voice.wav", chord(RATE, 2)), folder / "a.mkv"
    command = ["ffmpeg", "-v", "error", "-i", voice, "-itsoffset", "4", "-i", voice]
    subprocess.run([*command, *f"-map 0 -map 1 -c flac {options}".split(), path], check=True)
    return path


@needs_ffmpeg
@pytest.mark.parametrize(
    ("options", "track", "heard", "remarks"),
    [
        ("", None, [0, 1, 4, 5], {Remark.MIXED}), ("", 1, [0, 1], set()), ("", 2, [4, 5], set()),
        ("-metadata:s:0 language=eng -metadata:s:1 language=deu", None, [0, 1], {Remark.LEFT_OUT}),
        ("-disposition:1 comment", None, [0, 1], {Remark.LEFT_OUT}),
        ("-c:1 mp2", None, [0, 1], {Remark.LEFT_OUT}),
    ],
)  # fmt: skip
def test_microphones_are_mixed_and_alternatives_are_not(tmp_path, options, track, heard, remarks):
    samples = read(two_tracks(tmp_path, options), track, found := Findings())
    assert [n for n in range(6) if samples[n * RATE :][2000:14000].any()] == heard
    assert found == Findings([], remarks)


@needs_ffmpeg
def test_a_missing_track_is_an_error(tmp_path):
    for path, count in ((two_tracks(tmp_path), 2), (tmp_path / "voice.wav", 1)):
        with pytest.raises(BadItem, match=f"no sound track 3; it has {count}"):
            read(path, 3)


@needs_ffmpeg
def test_the_messages_say_what_was_done_with_tracks(tmp_path):
    paths = [two_tracks(tmp_path / "call"), two_tracks(tmp_path / "film", "-c:1 mp2")]
    files = prepare_task(Embed(rate=1_000), birds(tmp_path / "m" / "b.onnx"), paths, tmp_path)
    assert any("mixed" in note and str(paths[0]) in note for note in files.notes)
    assert ["left out" in one and str(paths[1]) in one for one in files.warnings] == [True]


@needs_ffmpeg
def test_the_option_chooses_the_track(tmp_path):
    model, path = birds(tmp_path / "m" / "b.onnx"), two_tracks(tmp_path)
    assert [row["end"] for row in computed(Embed(rate=1_000, track=1), model, path)] == [2]


def test_gaps_are_rows_in_time_order_and_count_as_one_recording(tmp_path):
    model, folder = birds(tmp_path / "m" / "b.onnx"), tmp_path / "in"
    data = bytearray(wav(folder / "a.flac", noise(100 * RATE)).read_bytes())
    for second in (20, 21, 22, 60):
        data[len(data) * second // 100] ^= 1
    (folder / "b.flac").write_bytes(data[: len(data) * 9 // 10])

    rows = [row for row in computed(Embed(rate=1_000), model, folder) if row["file"] == "b.flac"]

    spans = [row[name] for row in rows if row["error"] for name in ("start", "end")]
    assert spans == pytest.approx([20, 22, 60, 60, 90, None], abs=0.3)
    assert rows == sorted(rows, key=lambda row: row["start"])
    [warning] = prepare_task(Embed(rate=1_000), model, folder, tmp_path).warnings
    assert warning.startswith("1 of 2 recordings")


def test_typescript_is_neither_a_text_nor_sound(tmp_path):
    for name in ("a.txt", "b.ts", "c.MXF"):
        (tmp_path / name).write_text("export const answer = 42;\n" * 99)
    assert [name for name, _ in resolved([tmp_path], TEXTS).files()] == ["a.txt"]
    assert [name for name, _ in resolved([tmp_path], SOUNDS).files()] == ["b.ts", "c.MXF"]
    with pytest.raises(BadItem, match="not a sound file"):
        read(tmp_path / "b.ts")
