"""The reader of sound: formats, damage, and files that name others."""

from __future__ import annotations

import os
import socket
import subprocess
import tracemalloc

import numpy as np
import pytest
import soundfile

from p2pfleet.system.console import c_stderr_muted
from p2pfleet.tasks.sound.findings import Findings
from p2pfleet.tasks.sound.reader import read_sound
from p2pfleet.tasks.sources import BadItem
from tests.sound.tiny import RATE, wav
from tests.support.jobs.sound import SECONDS, chord, needs_ffmpeg, read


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


@needs_ffmpeg
@pytest.mark.parametrize("name", ["a.flac", "a.mp3", "a.ogg", "a.opus"])
def test_damage_in_the_middle_is_a_gap(tmp_path, name):
    data, random = ffmpeg(tmp_path, name).read_bytes(), np.random.default_rng(0)
    for at in np.linspace(0.3, 0.7, 9) * len(data):
        damaged = data[: int(at)] + random.bytes(1_000) + data[int(at) + 1_000 :]
        if name == "a.ogg" and at < data.index(b"OggS", 100):
            continue  # the codebooks
        assert abs(len(read(damaged, None, found := Findings())) / RATE - SECONDS) < 0.1
        assert len(found.gaps) == 1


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


def test_samples_that_are_no_numbers_are_a_gap(tmp_path):
    samples, found = chord(RATE), Findings()
    samples[RATE : 2 * RATE + 1] = np.nan
    path = wav(tmp_path / "a.wav", samples, subtype="FLOAT")
    np.testing.assert_allclose(read(path, None, found), np.nan_to_num(samples), atol=1e-6)
    assert found.gaps == [(1, 2, False)]


def test_bad_items_say_what_is_wrong(tmp_path):
    os.mkfifo(tmp_path / "pipe.wav")
    for item, words in (
        (b"", "is empty"), (b"RIFF\0\0\0\0WAVEjunk", "ffmpeg"), (7, "type int"),
        (tmp_path / "missing.wav", "No such file"), (tmp_path / "pipe.wav", "not a regular"),
        (wav(tmp_path / "none.wav", np.zeros(0)), "no samples"),
        (wav(tmp_path / "slow.wav", np.zeros(9), 1), "1 Hz"),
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


def test_muting_a_decoder_keeps_what_python_prints(capfd):
    with c_stderr_muted():
        os.write(2, b"progress")
    assert capfd.readouterr().err == "progress"


@needs_ffmpeg
def test_the_segments_of_a_flac_recording_are_whole_files(tmp_path):
    ffmpeg(tmp_path, "%d.flac", "-f", "segment", "-segment_time", "4")
    assert sum(len(read(path)) for path in tmp_path.glob("*.flac")) == SECONDS * RATE


@needs_ffmpeg
def test_free_format_and_layer_1_are_read_without_ffmpeg(tmp_path, monkeypatch):
    options = "-ar", "48000", "-b:a", "128k", "-write_xing", "0", "-id3v2_version", "0"
    ffmpeg(tmp_path, "a.mp3", *options)
    free = bytearray((tmp_path / "a.mp3").read_bytes())
    free[2::384] = (byte & 15 for byte in free[2::384])  # each frame's bit rate
    monkeypatch.setenv("PATH", "")
    assert np.array_equal(read(bytes(free)), read(tmp_path / "a.mp3"))
    assert len(read((b"\xff\xff\x44\xc0" + bytes(124)) * 1000)) == 8 * RATE
