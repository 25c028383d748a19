"""Formats and kinds of damage, against what ffmpeg decodes and against the undamaged sound."""

from __future__ import annotations

import re
import struct
import subprocess
from functools import cache

import numpy as np
import pytest
import soxr

from p2pfleet.tasks.sound.findings import Findings
from p2pfleet.tasks.sound.reader import read_sound
from p2pfleet.tasks.sound.recordings import Recording, listen_warnings
from p2pfleet.tasks.sources import BadItem
from tests.sound.tiny import wav
from tests.support.jobs.sound import needs_ffmpeg
from tests.support.tiers import long_except

pytestmark = needs_ffmpeg
RATE, SECONDS = 8_000, 20
SOUND = soxr.resample(np.random.default_rng(0).normal(0, 0.1, SECONDS * 4_000), 4_000, RATE)
PCM = {"a.wav": "", "rf64.wav": "-rf64 always", "a.w64": "", "a.aiff": "", "a.au": ""}
OWN = PCM | {
    "a.flac": "", "a.ogg": "", "a.opus": "", "a.mp3": "", "bare.mp3": "-q:a 5 -write_xing 0",
    "a.mp2": "-b:a 64k",
}  # fmt: skip
VIDEO = f"-f lavfi -i color=s=32x32:r=25:d={SECONDS}"
FORMATS = OWN | {
    "a.m4a": "-movflags faststart -aac_coder fast", "a.aac": "-aac_coder fast", "a.webm": "",
    "a.ts": "-b:a 64k", "a.mpg": "-b:a 64k", "a.wma": "", "a.ac3": "", "a.mxf": VIDEO,
    "a.avi": VIDEO, "a.oga": "",
}  # fmt: skip
EXACT = "a.flac", "a.ogg", "a.opus", "a.webm", "a.ts", "a.mpg", "a.oga"
COMMON = "a.wav", "a.flac", "a.ogg", "a.mp3"
"""One format for each of our own readers. ffmpeg reads those that ``OWN`` lacks."""


def replaced(data, count, new, share=0.3):
    at = int(len(data) * share) // 512 * 512
    return data[:at] + new + data[at + count :]


DAMAGE = {
    "zeroed sector": lambda data: replaced(data, 512, bytes(512)),
    "zeroed sectors": lambda data: replaced(data, 2**14, bytes(2**14)),
    "foreign sectors": lambda data: replaced(data, 4096, np.random.default_rng(0).bytes(4096)),
    "missing sector": lambda data: replaced(data, 512, b""),
    "missing sectors": lambda data: replaced(data, 2**14, b""),
    "truncated": lambda data: data[: len(data) * 2 // 3 + 7],
    "joined": lambda data: 2 * data,
}


@pytest.fixture(scope="module")
def encoded(tmp_path_factory):
    folder = tmp_path_factory.mktemp("encoded")
    command = ["ffmpeg", "-v", "error", "-y", "-i", wav(folder / "source.wav", SOUND, RATE)]

    @cache
    def encode(name, options=""):
        words = f"{FORMATS[name]} -ar 48000 {options}".split()
        subprocess.run([*command, *words, folder / name], check=True)
        return (folder / name).read_bytes()

    return encode


@pytest.fixture
def read(tmp_path, capfd, monkeypatch):
    """Return the samples, gaps and fault of a file, after the checks that hold for every file."""

    def checked(name, data):
        (path := tmp_path / name).write_bytes(data)
        found, blocks, fault = Findings(), [np.zeros(0)], ""
        with monkeypatch.context() as patch:
            if name in OWN:
                patch.setenv("PATH", str(tmp_path))
            try:
                blocks.extend(read_sound(path, RATE, None, found))
            except BadItem as error:
                fault = str(error)
        assert capfd.readouterr() == ("", "")
        command = ["ffmpeg", "-i", path, "-ac", "1", "-ar", str(RATE), "-f", "u8", "-"]
        played = subprocess.run(command, capture_output=True, check=False).stdout
        assert sum(map(len, blocks)) > len(played) - RATE, fault
        return np.concatenate(blocks), found.gaps, fault

    return checked


def delay(samples, second, after=0):
    """Return how late that second of the sound is, searching from ``after`` seconds on."""
    size, piece = 2**18, SOUND[second * RATE : (second + 1) * RATE]
    spectrum = np.fft.rfft(samples[after * RATE :][: 21 * RATE], size)
    return np.fft.irfft(spectrum * np.fft.rfft(piece, size).conj()).argmax() / RATE - second


@pytest.mark.parametrize("name", FORMATS)
def test_an_undamaged_file_has_no_error(encoded, read, name):
    samples, gaps, fault = read(name, encoded(name))
    assert (gaps, fault) == ([], "")
    assert abs(delay(samples, 18)) < 0.06


@pytest.mark.parametrize(
    "kind", long_except(DAMAGE, "zeroed sectors", "missing sector", "truncated", "joined")
)
@pytest.mark.parametrize("name", long_except(FORMATS, *COMMON, "a.m4a", "a.ts"))
def test_damage_is_reported_and_later_times_are_right_or_doubted(encoded, read, name, kind):
    samples, gaps, fault = read(name, DAMAGE[kind](encoded(name)))
    doubted = "may be shifted" in f"{list(map(str, gaps))} {fault}"
    if kind == "joined":
        assert len(samples) > (2 * SECONDS - 1) * RATE or fault
        assert name not in OWN or (gaps, fault) == ([], "")
    elif kind == "truncated":
        # A stream that states no length may end anywhere.
        assert fault or gaps or name in ("bare.mp3", "a.mp2", "a.ts", "a.mpg", "a.ac3", "a.oga")
    else:
        assert doubted or abs(delay(samples, 18) - delay(samples, 1)) <= 0.1
        assert not (name in EXACT and (doubted or fault))
        assert name == "a.mxf" or all(3 < gap.start < 8 for gap in gaps[:1])
        silent = np.flatnonzero(
            np.abs(samples[: len(samples) // 800 * 800]).reshape(-1, 800).max(1) < 1e-3
        )
        for time in () if name in (*PCM, "a.mxf") else silent / 10:
            assert any(gap.start - 0.2 < time < gap.end + 0.2 for gap in gaps)


@pytest.mark.parametrize("name", ["a.flac", "a.ogg", "a.opus"])
@pytest.mark.parametrize("shares", [(0.06,), (0.8, 0.5, 0.45, 0.2)])
def test_times_after_damage_are_exact_where_frames_have_positions(encoded, read, name, shares):
    data = encoded(name)
    for share in shares:
        data = replaced(data, 512, b"", share)
    samples, gaps, fault = read(name, data)
    assert (len(samples), fault) == (len(SOUND), "")
    assert abs(delay(samples, 19)) <= (0.007 if name == "a.opus" else 0)
    assert 1 <= len(gaps) <= 3


@pytest.mark.parametrize("share", long_except([0, 0.3, 2], 0.3))
@pytest.mark.parametrize(
    ("name", "mark", "offset", "form"),
    [
        ("a.wav", b"data", 4, "<I"), ("a.wav", b"RIFF", 4, "<I"), ("rf64.wav", b"ds64", 16, "<Q"),
        ("a.w64", b"data", 16, "<Q"), ("a.aiff", b"SSND", 4, ">I"), ("a.aiff", b"COMM", 10, ">I"),
        ("a.au", b".snd", 8, ">I"), ("a.flac", b"fLaC", 22, ">I"), ("a.mp3", b"Info", 8, ">I"),
        ("a.mp3", b"Info", 12, ">I"),
    ],
)  # fmt: skip
def test_a_wrong_size_in_the_header_loses_nothing(encoded, read, name, mark, offset, form, share):
    data = bytearray(encoded(name))
    at = data.index(mark) + offset
    struct.pack_into(form, data, at, int(struct.unpack_from(form, data, at)[0] * share))
    samples, gaps, fault = read(name, data)
    assert abs(delay(samples, 19)) < 0.06
    assert not gaps
    assert share > 1 or not fault


@pytest.mark.parametrize("kind", ["missing sectors", "truncated"])
@pytest.mark.parametrize("name", long_except([*COMMON, "a.aiff", "a.opus"], "a.wav", "a.mp3"))
def test_long_metadata_hides_no_damage(encoded, read, name, kind):
    keys = "title", "artist", "comment", "copyright", "album"
    data = encoded(name, " ".join(f"-metadata {key}={'x' * 900}" for key in keys))
    assert any(read(name, DAMAGE[kind](data))[1:])


@pytest.mark.parametrize("name", long_except(OWN, *COMMON))
def test_tags_and_padding_at_the_end_are_no_damage(encoded, read, name):
    for trailer in (b"TAG" + bytes(125), b"ID3\4\0\0\0\2\0\0" + b"x" * 2**15, bytes(2**15)):
        samples, gaps, fault = read(name, encoded(name) + trailer)
        assert (gaps, fault) == ([], "")
        assert name == "a.w64" or abs(len(samples) / RATE - SECONDS) < 0.06


@pytest.mark.parametrize("options", long_except(["-ar 24000", "-ac 2"], "-ar 24000"))
@pytest.mark.parametrize("name", ["a.wav", *sorted(OWN.keys() - PCM.keys()), "a.aac", "a.ts"])
def test_the_format_may_change_within_a_file(encoded, read, name, options):
    samples, _, fault = read(name, encoded(name) + encoded(name, options))
    assert abs(len(samples) / RATE - 2 * SECONDS) < 0.25
    assert abs(delay(samples, 18, SECONDS)) < 0.25
    assert not fault


@pytest.mark.parametrize("name", ["bare.mp3", "a.mp2", "a.ts", "a.aac", "a.ac3"])
def test_a_stream_may_begin_with_padding_or_within_a_frame(encoded, read, name):
    for data in (bytes(417) + encoded(name), encoded(name)[1000:]):
        samples, _, fault = read(name, data)
        assert (len(samples) > (SECONDS - 1) * RATE, fault) == (True, "")


@pytest.mark.parametrize("name", ["a.ogg", "a.opus"])
def test_a_captured_broadcast_begins_at_zero(encoded, read, name):
    pages = re.split(b"(?=OggS)", encoded(name))
    samples, gaps, fault = read(name, b"".join(pages[:3] + pages[8:-1]))
    assert (gaps, fault) == ([], "")
    assert 13 < len(samples) / RATE < 15.1


def test_a_long_outage_of_a_broadcast_keeps_later_times(encoded, read):
    samples, [gap], _ = read("a.ts", encoded("a.ts") + encoded("a.ts", "-output_ts_offset 100"))
    assert (round(gap.start), round(gap.end), gap.shifted) == (20, 100, False)
    assert abs(delay(samples, 18, 100)) < 0.06


def test_flipped_bits_make_no_decoder_print(encoded, read):
    data = np.frombuffer(encoded("a.mp3"), np.uint8).copy()
    data[5_000::1_013] ^= 0xFF
    read("a.mp3", data.tobytes())


def test_nobody_is_asked_to_listen_to_a_file_without_sound():
    found = [Recording(0, "a.wav", length, 0, 0, 0, 0, 0, 0, "why") for length in (0.0, None, 9.0)]
    assert [line.split()[0] for line in listen_warnings(found)] == ["check", "check", "listen"]
