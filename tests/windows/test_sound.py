"""The MP3 decoder must not print on a Windows terminal."""

from __future__ import annotations

import pytest

from tests.windows import wine

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("windows")]

PROGRAM = """
import io, numpy, soundfile
from p2pfleet.tasks.sound.reader import read_sound

noise = numpy.random.default_rng(0).normal(0, 0.1, 160_000)
soundfile.write(file := io.BytesIO(), noise, 16_000, format="MP3")
data = file.getvalue()
print(round(sum(map(len, read_sound(data[:9_000] + bytes(512) + data[9_512:], 1_000))) / 1_000))
"""


def test_a_damaged_mp3_is_read_quietly() -> None:
    done = wine.run("-c", PROGRAM)
    assert (done.stdout.strip(), done.stderr) == ("10", "")
