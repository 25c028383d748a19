"""The limits of subtitle cues, as another library reads them."""

from __future__ import annotations

import tempfile
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from unicodedata import category, east_asian_width

import pysubs2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfleet.tasks.sound.windows import NAME, RECORDING
from p2pfleet.tasks.transcribe.cues import cues
from p2pfleet.tasks.transcribe.subtitles import write_subtitles

PIECES = [
    "a ", "river ", "Yes. ", "well, ", "« oui » ? ", "x" * 50, "e\u0323\u0301" * 30, "\n",
    "。" * 25, "今日は晴れです。", "「ちょっと」", "か\u3099", "เด็กกินน้ำที่บ้าน",
    "नमस्ते ", "안녕하세요 ", "مَرْحَبًا ", "🐦",
]  # fmt: skip
TEXTS = st.lists(st.sampled_from(PIECES), max_size=30).map("".join)
SECONDS = st.floats(0, 1) | st.floats(0, 30)


def shown(segments, form="srt"):
    """Return the start, end and lines of each cue in the file."""
    rows = [(0, "a.wav", *one) for one in segments]
    batch = dict(
        zip((RECORDING, NAME, "start", "end", "text"), zip(*rows, strict=True), strict=True)
    )
    with tempfile.TemporaryDirectory() as folder:
        path, guard = Path(folder, "a"), SimpleNamespace(update=Path.write_bytes)
        write_subtitles(form, path, [batch], guard, single=True)
        parsed = pysubs2.load(path, format_=form)
    return [(one.start, one.end, one.plaintext.split("\n")) for one in parsed]


def check_limits(segments, found):
    for start, end, lines in found:
        assert 800 <= end - start <= 7_000
        assert len(lines) <= 2
        for line in lines:
            visible = [one for one in line if category(one) not in ("Mn", "Mc", "Me", "Cf")]
            assert sum(1 + (east_asian_width(one) in "WF") for one in visible) <= 42
            assert line
    assert all(one[1] <= following[0] for one, following in pairwise(found))
    said = "".join(text for *_, text in sorted(segments, key=lambda one: one[0]))
    assert "".join("".join(one[2]) for one in found).replace(" ", "") == "".join(said.split())


@given(st.lists(st.tuples(SECONDS, SECONDS, TEXTS), min_size=1), st.sampled_from(["srt", "vtt"]))
def test_any_times_and_scripts_keep_the_limits_and_the_text(segments, form):
    check_limits(segments, found := shown(segments, form))
    assert not any(category(line[0])[0] == "M" for *_, lines in found for line in lines)


@given(st.lists(st.tuples(SECONDS, SECONDS, st.text().map(lambda text: text * 20))))
def test_any_characters_keep_the_limits(segments):
    check_limits(segments, list(cues(segments)))


@given(st.lists(st.tuples(SECONDS, st.integers(1, 40), st.floats(0.15, 1)), min_size=1))
def test_every_word_is_shown_near_its_speech(phrases):
    segments, spoken, time = [], [], 0
    for pause, count, pace in phrases:
        start, time = time + pause, time + pause + count * pace
        segments.append((start, time, "word " * count))
        spoken += [1000 * (start + at * pace) for at in range(count)]
    spans = [one for one in shown(segments) for _ in " ".join(one[2]).split()]
    for time, (start, end, _) in zip(spoken, spans, strict=True):
        assert start - 801 <= time <= end


@pytest.mark.parametrize("length", [0, 0.1])
@pytest.mark.parametrize("step", [0.1, 0.5, 0.79])
def test_rapid_segments_are_merged_and_do_not_drift(step, length):
    found = shown([(at * step, at * step + length, f"w{at}") for at in range(1_000)])
    assert max(abs(at - 1000 * step * int(lines[0].split()[0][1:])) for at, _, lines in found) < 200


def test_segments_keep_their_own_times_where_the_limits_allow():
    segments = [(0, 1, "One"), (1, 2.5, "two"), (3, 3, "No."), (9, 39, "Thank you.")]
    assert shown(segments) == [
        (0, 1_000, ["One"]), (1_000, 2_500, ["two"]), (3_000, 3_800, ["No."]),
        (9_000, 16_000, ["Thank you."]),
    ]  # fmt: skip


def test_too_much_text_delays_cues_only_until_the_next_pause():
    assert shown([(0, 0, "word " * 100), (7, 8, "Next")])[-1] == (7_000, 8_000, ["Next"])


@pytest.mark.parametrize(
    "text",
    [
        "We walked along the river |until the sun went down",
        "When the rain ended, |we all walked down to the river",
        "We had never seen the coast before. /My brother wanted to swim, |but the water was cold.",
        "Vous venez avec nous demain ? |Nous partons avant midi.",
        "私たちは毎年夏になると汽車で|祖母に会いに行きました。",
        "我们昨天在学校里用Python|写了一个很小的程序给老师看",
        "우리는 여름마다 기차를 타고 |할머니를 만나러 갔습니다",
    ],
)
def test_lines_and_cues_break_in_sensible_places(text):
    found = shown([(0, 6, text.replace("|", "").replace("/", ""))])
    expected = [[line.strip() for line in cue.split("|")] for cue in text.split("/")]
    assert [lines for *_, lines in found] == expected


def test_without_a_guard_an_earlier_file_is_still_kept(tmp_path):
    (tmp_path / "a.srt").write_text("mine")
    batch = {RECORDING: [0], NAME: ["a.wav"], "start": [0], "end": [1], "text": ["new"]}
    write_subtitles("srt", tmp_path, [batch])
    assert pysubs2.load(tmp_path / "a.srt")[0].text == "new"
    assert (tmp_path / "a.kept-1.srt").read_text() == "mine"
