"""The job ``seti`` finds what is in an observation, wherever that is cut and whoever computes."""

from __future__ import annotations

import base64
import hashlib
import io
import os
import platform
import re
import subprocess
import sys
import zlib
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np
import pytest
import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.job import Limits
from p2pfleet.publishing.node.submit.conditioning import examine
from p2pfleet.resources import resource_path
from p2pfleet.sandbox import SandboxConfig, open_sandbox
from p2pfleet.sandbox.inside.model import open_session
from tests.masked_cpus.package import build
from tests.sandbox.models import bundle

sys.path.append(str(Path(__file__).parents[2] / "testnet" / "jobs"))
sys.path.append(str(Path(__file__).parents[2] / "testnet" / "jobs" / "seti"))

from cutting import APART, REACH, Hit, Unit, cut, hits_of, noise_of
from observation import Observation, Tone, read_filterbank, synthesise, write_filterbank
from waterfall import HIGH, WIDE, waterfall

JOB = resource_path("testnet", "jobs", "seti")
SAMPLE = sorted((JOB / "sample").iterdir())
SAMPLE_TONES = {(1500, 40), (4000, 300), (7700, -7), (9000, -351), (11800, 120)}
"""README.md tells them."""
CHECKOUT = Path(__file__).parents[2]


def search(units: Iterable[Unit]) -> list[Hit]:
    """What a volunteer's session finds."""
    session = open_session((JOB / "seti.onnx").read_bytes())
    names = [output.name for output in session.get_outputs()]
    return sorted(
        hit
        for unit in units
        for hit in hits_of(
            unit.first, dict(zip(names, session.run(names, unit.arrays), strict=True))
        )
    )


def sample_units() -> list[Unit]:
    return [
        Unit(4096 * number - REACH - APART, dict(np.load(file)))
        for number, file in enumerate(SAMPLE)
    ]


# ---- the plain way, to hold the model against ----------------------------------------------------


def path(drift: int, rows: int) -> list[int]:
    """A line over ``rows`` spectra: halves that drift alike, the odd channel between them."""
    if rows == 1:
        return [0]
    steep, rest = divmod(drift, rows - 1)
    half = path(steep * (rows // 2 - 1) + rest // 2, rows // 2)
    gap = steep * (rows // 2) + (rest + 1) // 2
    return half + [gap + shift for shift in half]


def plainly(observation: Observation, snr: float) -> list[Hit]:
    """Every line of every channel, in double precision; then whatever nothing near it exceeds."""
    noise = noise_of(observation.power)
    width = observation.power.shape[1]
    padded = np.pad(
        observation.power.astype(np.float64), ((0, 0), (REACH, REACH)),
        constant_values=noise.median / 16,
    )  # fmt: skip
    best, drifts = np.full(width, -np.inf), np.zeros(width, int)
    for drift in range(-REACH, REACH + 1):
        if drift:
            shifts = path(drift, 16)
            sums = sum(padded[row, REACH + s : REACH + s + width] for row, s in enumerate(shifts))
            drifts = np.where(sums > best, drift, drifts)
            best = np.maximum(best, sums)
    ratio = (best - noise.median) / noise.deviation
    return [
        Hit(int(channel), int(drifts[channel]), float(ratio[channel]))
        for channel in np.flatnonzero(ratio > snr)
        if ratio[channel] >= ratio[max(channel - APART, 0) : channel + APART].max()
    ]


def assert_same_hits(found: list[Hit], expected: list[Hit]) -> None:
    assert [(hit.channel, hit.drift) for hit in found] == [
        (hit.channel, hit.drift) for hit in expected
    ]
    assert [hit.snr for hit in found] == pytest.approx([hit.snr for hit in expected], rel=1e-4)


# ---- the model -----------------------------------------------------------------------------------


def test_the_sample_holds_the_signals_that_its_readme_tells_and_no_others() -> None:
    found = search(sample_units())
    assert {(hit.channel, hit.drift) for hit in found} == SAMPLE_TONES
    assert len(found) == len(SAMPLE_TONES)
    for channel, drift in SAMPLE_TONES:
        assert f"| {channel:,} | {drift} |" in (JOB / "README.md").read_text(encoding="utf-8")


def test_it_finds_what_adding_up_every_line_finds() -> None:
    random = np.random.default_rng(7)
    tones = [
        Tone(900 + 1700 * number, int(drift), float(snr))
        for number, (drift, snr) in enumerate(
            zip(random.integers(-REACH, REACH + 1, 14), random.uniform(12, 60, 14), strict=True)
        )
    ]
    # At the very ends a signal leaves the band, and half of it is seen.
    observation = synthesise(24_000, [*tones, Tone(60, -300, 90.0), Tone(23_950, 375, 90.0)], 3)
    expected = plainly(observation, 15.0)
    assert len(expected) >= 12
    assert_same_hits(search(cut(observation, 15.0)), expected)


def test_where_it_is_cut_makes_no_difference() -> None:
    tones = [
        Tone(2040, 375, 50.0),
        Tone(4100, -375, 50.0),
        Tone(6143, 5, 50.0),
        Tone(6144, 9, 40.0),
    ]
    observation = synthesise(8200, tones, 5)
    whole = search(cut(observation, 12.0, 8200))
    assert {(hit.channel, hit.drift) for hit in whole} >= {(2040, 375), (4100, -375), (6143, 5)}
    for size in (1024, 2048, 5000):
        assert search(cut(observation, 12.0, size)) == whole


def test_what_stands_still_is_no_signal_and_a_spike_in_the_middle_is_none_either() -> None:
    observation = synthesise(4096, [Tone(1000, 0, 30.0), Tone(3000, 1, 60.0)], 6)
    observation.power[:, 2048] += 1000
    assert [(hit.channel, hit.drift) for hit in search(cut(observation, 25.0))] == [(3000, 1)]


def test_volunteers_admit_the_model_and_its_answer_hangs_on_no_last_digit() -> None:
    async def main() -> None:
        with trio.fail_after(60):
            async with open_sandbox(SandboxConfig(idle=False, nice=0)) as sandbox:
                limits = Limits(memory_bytes=2**29, cpu_ms=60_000, output_bytes=2**20)
                for unit in sample_units():
                    child = await sandbox.load((JOB / "seti.onnx").read_bytes(), limits)
                    found = await examine(child, bundle(**unit.arrays))
                    assert found.verdict == "steady", found.sentence

    trio.run(main)


@pytest.mark.skipif(
    (sys.platform, platform.machine()) != ("linux", "x86_64"),
    reason="imitates x86-64 CPUs on Linux on x86-64 only",
)
def test_a_processor_without_avx_gives_the_same_bytes(tmp_path: Path) -> None:
    program = (
        "import hashlib, sys, numpy as np\n"
        "from pathlib import Path\n"
        "from p2pfleet.sandbox.inside.model import open_session\n"
        "job = Path(sys.argv[1])\n"
        "session = open_session((job / 'seti.onnx').read_bytes())\n"
        "for file in sorted((job / 'sample').iterdir()):\n"
        "    found = session.run(None, dict(np.load(file)))\n"
        "    print(hashlib.sha256(b''.join(one.tobytes() for one in found)).hexdigest())\n"
    )
    copy = build("sse", tmp_path / "sse")
    done = subprocess.run(
        [sys.executable, "-c", program, JOB],
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(copy), str(CHECKOUT)])},
        capture_output=True, text=True, timeout=60, check=True,
    )  # fmt: skip
    session = open_session((JOB / "seti.onnx").read_bytes())
    here = [session.run(None, unit.arrays) for unit in sample_units()]
    digests = [hashlib.sha256(b"".join(one.tobytes() for one in found)) for found in here]
    assert done.stdout.split() == [digest.hexdigest() for digest in digests]


def test_the_files_are_those_that_the_script_makes() -> None:
    done = subprocess.run(
        [sys.executable, JOB / "make.py", "--check"], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout) == (0, "all files are up to date\n"), done.stderr


# ---- files and pictures --------------------------------------------------------------------------


def test_an_observation_survives_its_file(tmp_path: Path) -> None:
    observation = synthesise(500, [Tone(100, 3, 50.0)])
    write_filterbank(tmp_path / "one.fil", observation)
    again = read_filterbank(tmp_path / "one.fil")
    assert np.array_equal(again.power, observation.power)
    assert (again.first_mhz, again.row_s) == (observation.first_mhz, observation.row_s)
    assert again.step_hz == pytest.approx(observation.step_hz, rel=1e-15)


def _changed(data: bytes, key: bytes, value: bytes) -> bytes:
    place = data.index(key) + len(key)
    return data[:place] + value + data[place + len(value) :]


@pytest.mark.parametrize(
    ("damage", "sentence"),
    [
        (lambda data: b"", "ends within its header"),
        (lambda data: b"\x89HDF\r\n\x1a\n" + bytes(100), "not a filterbank file"),
        (lambda data: data[:40], "ends within its header"),
        (lambda data: data[:-4], "fewer than 16 spectra"),
        (lambda data: data + bytes(4), "more than 16 spectra"),
        (lambda data: data.replace(b"tsamp", b"tsimp"), "field 'tsimp'"),
        (lambda data: _changed(data, b"nbits", b"\x03\0\0\0"), "values of 3 bits"),
        (lambda data: _changed(data, b"nchans", b"\xff\xff\xff\x7f"), "2147483647 channels"),
        (lambda data: _changed(data, b"nifs", b"\x02\0\0\0"), "several polarisations"),
        (lambda data: _changed(data, b"foff", bytes(8)), "invalid foff, tsamp"),
        (lambda data: _changed(data, b"tsamp", b"\0\0\0\0\0\0\xf0\x7f"), "invalid foff, tsamp"),
        (lambda data: data[:-4] + b"\0\0\xc0\x7f", "NaN"),
    ],
)
def test_a_file_that_does_not_fit_is_refused_with_a_sentence(
    tmp_path: Path, damage: Any, sentence: str
) -> None:
    write_filterbank(tmp_path / "one.fil", synthesise(50, []))
    data = (tmp_path / "one.fil").read_bytes()
    (tmp_path / "one.fil").write_bytes(damage(data))
    with pytest.raises(P2pfleetError, match=re.escape(sentence)) as caught:
        read_filterbank(tmp_path / "one.fil")
    assert caught.value.advice


def test_silence_is_no_observation() -> None:
    with pytest.raises(P2pfleetError, match="no noise"):
        list(cut(Observation(np.ones((16, 4096), np.float32)), 25.0))


def test_coarse_channels_are_searched_one_by_one_and_have_to_fit() -> None:
    observation = synthesise(12_000, [Tone(2000, 90, 60.0), Tone(9000, -90, 60.0)], 8)
    observation.power[:, 6000:] *= 5
    found = search(cut(observation, 25.0, 4000, coarse=2))
    assert [(hit.channel, hit.drift) for hit in found] == [(2000, 90), (9000, -90)]
    with pytest.raises(P2pfleetError, match="into 7 equal"):
        list(cut(observation, 25.0, coarse=7))


def test_the_picture_has_a_panel_for_each_hit_also_at_the_edge() -> None:
    observation = synthesise(4000, [Tone(10, -300, 90.0), Tone(2000, 8, 60.0)])
    hits = [Hit(10, -300, 60.0), Hit(2000, 8, 75.0)]
    drawn = waterfall(observation, noise_of(observation.power), hits, "<two>")
    images = list(ElementTree.fromstring(drawn).iter("{http://www.w3.org/2000/svg}image"))
    assert len(images) == 2
    for image in images:
        png = io.BytesIO(base64.b64decode(image.attrib["href"].partition(",")[2]))
        assert png.read(8) == b"\x89PNG\r\n\x1a\n"
        data = png.read()
        place = data.index(b"IDAT")
        length = int.from_bytes(data[place - 4 : place], "big")
        pixels = zlib.decompress(data[place + 4 : place + 4 + length])
        assert len(pixels) == HIGH * (WIDE + 1)
        assert max(pixels) == 255, "the signal is seen"
