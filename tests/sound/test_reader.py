"""The reader of sound: formats, damage, and files that name others."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import tracemalloc

import numpy as np
import pytest
import soundfile

from p2pfleet.jobs.tasks.sound.reader import read_sound
from p2pfleet.jobs.tasks.sources import BadItem
from tests.sound.tiny import RATE, wav

needs_ffmpeg = pytest.mark.skipif(not shutil.which("ffmpeg"), reason="ffmpeg is not installed")
SECONDS = 6


def chord(rate, seconds=SECONDS):
    times = np.arange(seconds * rate) / rate
    return np.sin(2 * np.pi * times * (300 + 20 * times)) / 4 + np.sin(2 * np.pi * 1234 * times) / 8


def read(item):
    return np.concatenate(list(read_sound(item, RATE)))


def ffmpeg(folder, name, *options):
    noise = np.random.default_rng(0).normal(0, 0.1, SECONDS * RATE) * (
        np.arange(SECONDS * RATE) < 2000
    )
    source = wav(folder / "source.wav", chord(RATE) + noise)
    subprocess.run(["ffmpeg", "-v", "error", "-i", source, *options, folder / name], check=True)
    return folder / name


@pytest.mark.parametrize(
    ("name", "rate", "channels", "subtype", "error"),
    [
        ("a.wav", 16_000, 1, "PCM_16", 1e-4), ("a.wav", 8_000, 1, "PCM_16", 1e-3),
        ("a.wav", 48_000, 2, "PCM_24", 1e-3), ("a.wav", 44_100, 6, "FLOAT", 1e-3),
        ("a.wav", 8_000, 1, "ULAW", 0.02), ("a.flac", 96_000, 2, "PCM_24", 1e-3),
        ("a.aiff", 22_050, 1, "PCM_16", 1e-3), ("a.rf64", 384_000, 1, "PCM_16", 1e-3),
        ("a.w64", 16_000, 1, "PCM_32", 1e-4), ("a.mp3", 44_100, 2, "MPEG_LAYER_III", 0.03),
        ("a.ogg", 32_000, 1, "VORBIS", 0.03), ("a.ogg", 48_000, 2, "OPUS", 0.03),
    ],
)  # fmt: skip
def test_every_format_gives_the_same_samples_at_the_same_times(
    tmp_path, name, rate, channels, subtype, error
):
    path = wav(tmp_path / name, np.tile(chord(rate)[:, None], channels), rate, subtype)
    found = read(path)
    assert len(found) == SECONDS * RATE
    assert np.abs(found - chord(RATE))[800:-800].max() < error
    assert np.array_equal(read(path.read_bytes()), found)


def test_a_voice_on_one_channel_is_heard(tmp_path):
    path = wav(tmp_path / "a.wav", np.c_[0 * chord(RATE), chord(RATE)])
    np.testing.assert_allclose(read(path), chord(RATE) / 2, atol=1e-4)


@needs_ffmpeg
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("a.m4a", ()), ("a.webm", ()), ("a.wma", ()), ("a.aac", ()), ("a.opus", ()), ("a.mp3", ()),
        ("a.mp4", ("-f", "lavfi", "-i", "color=s=16x16:d=6")),
        ("no-header.mp3", ("-q:a", "2", "-write_xing", "0")),
        ("flac.ogg", ("-c:a", "flac")), ("pipe.wav", ("-seekable", "0")),
    ],
)  # fmt: skip
def test_files_that_ffmpeg_wrote_are_read_whole(tmp_path, name, options):
    found = read(ffmpeg(tmp_path, name, *options))
    assert abs(len(found) / RATE - SECONDS) < 0.15
    assert np.std(found[-RATE:-3000]) == pytest.approx(np.std(chord(RATE)), rel=0.1)


@needs_ffmpeg
def test_without_ffmpeg_the_message_names_it(tmp_path, monkeypatch):
    path = ffmpeg(tmp_path, "a.m4a")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(BadItem, match="needs ffmpeg: install"):
        read(path)


@needs_ffmpeg
@pytest.mark.parametrize(
    "name", ["a.wav", "a.flac", "a.mp3", "a.ogg", "a.opus", "a.aiff", "a.m4a", "a.mkv"]
)
def test_a_truncated_file_is_an_error(tmp_path, name):
    data = ffmpeg(tmp_path, name, *("-movflags", "faststart") * name.endswith("m4a")).read_bytes()
    with pytest.raises(BadItem, match="truncated"):
        read(data[: len(data) * 3 // 4])


@pytest.mark.parametrize(
    ("name", "subtype"), [("a.wav", "PCM_16"), ("a.mp3", None), ("a.ogg", None)]
)
def test_the_second_half_of_a_joined_file_is_not_lost_in_silence(tmp_path, name, subtype):
    halves = (np.random.default_rng(seed).normal(0, 0.1, 20 * RATE) for seed in (1, 2))
    data = b"".join(wav(tmp_path / name, half, RATE, subtype).read_bytes() for half in halves)
    with pytest.raises(BadItem, match="goes on after its declared end"):
        read(data)


@needs_ffmpeg
@pytest.mark.parametrize("name", ["a.flac", "a.mp3", "a.ogg", "a.opus"])
def test_damage_in_the_middle_is_an_error_and_never_a_shift_of_the_times(tmp_path, name):
    data, random = ffmpeg(tmp_path, name).read_bytes(), np.random.default_rng(0)
    for at in np.linspace(0.3, 0.7, 9) * len(data):
        with pytest.raises(BadItem):
            read(data[: int(at)] + random.bytes(2_000) + data[int(at) + 2_000 :])


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("name", ["a.wav", "a.aiff", "a.w64", "a.flac", "a.mp3"])
def test_a_damaged_header_gives_no_traceback(tmp_path, name, monkeypatch):
    data, faults = wav(tmp_path / name, chord(RATE, 1), RATE, None).read_bytes(), 0
    monkeypatch.setenv("PATH", str(tmp_path))
    for at in range(72):
        try:
            read(data[:at] + b"\xf0" + data[at + 1 :])
        except BadItem:
            faults += 1
    assert faults


@pytest.mark.parametrize("subtype", ["VORBIS", "OPUS"])
def test_nothing_after_a_damaged_ogg_page_is_given_at_a_wrong_time(tmp_path, subtype):
    samples = np.random.default_rng(0).normal(0, 0.1, 40 * RATE)
    data, blocks = wav(tmp_path / "a.ogg", samples, RATE, subtype).read_bytes(), []
    assert len(read(data + b"TAG" + bytes(125))) == len(samples)
    with pytest.raises(BadItem, match="damaged"):
        blocks.extend(read_sound(data[: len(data) // 2] + data[len(data) // 2 + 99 :], RATE))
    assert 10 < sum(map(len, blocks)) / RATE <= 20


def test_bad_items_say_what_is_wrong(tmp_path):
    os.mkfifo(tmp_path / "pipe.wav")
    for item, words in (
        (b"", "is empty"), (b"RIFF\0\0\0\0WAVEjunk", "ffmpeg"), (7, "type int"),
        (tmp_path / "missing.wav", "No such file"), (tmp_path / "pipe.wav", "not a regular"),
        (wav(tmp_path / "none.wav", np.zeros(0)), "no samples"),
        (wav(tmp_path / "slow.wav", np.zeros(9), 1), "1 Hz"),
        (wav(tmp_path / "nan.wav", [0, np.nan], subtype="FLOAT"), "not a finite"),
    ):  # fmt: skip
        with pytest.raises(BadItem, match=words):
            read(item)


@needs_ffmpeg
@pytest.mark.parametrize("name", ["list.wav", "list.m3u8", "list.mp4"])
@pytest.mark.parametrize("start", ["", "ID3\4\0\0\0\0\0\0"])
def test_a_playlist_opens_no_other_file_and_no_address(tmp_path, name, start):
    other = ffmpeg(tmp_path, "other.mp3").name
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"http://127.0.0.1:{server.getsockname()[1]}/a.mp3"
        playlist = "#EXTM3U\n#EXT-X-TARGETDURATION:6\n#EXTINF:6,\n{}\n#EXT-X-ENDLIST\n".format
        for text in (playlist(other), playlist(address), f"ffconcat version 1.0\nfile {other}\n"):
            (tmp_path / name).write_text(start + text)
            with pytest.raises(BadItem):
                next(read_sound(tmp_path / name, RATE))
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()


def test_memory_does_not_grow_with_the_length(tmp_path):
    with soundfile.SoundFile(tmp_path / "long.flac", "w", 8_000, 1) as file:
        for _ in range(30):
            file.write(np.zeros(60 * 8_000, np.int16))
    tracemalloc.start()
    try:
        count = sum(map(len, read_sound(tmp_path / "long.flac", RATE)))
        assert tracemalloc.get_traced_memory()[1] < 4e6
    finally:
        tracemalloc.stop()
    assert count == 1800 * RATE
