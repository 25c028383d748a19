"""Scripted tokens go through the graph's schedule of passes, and become rows."""

from __future__ import annotations

import io
import json
from functools import cache
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from onnx import helper

from p2pfleet.convert.whisper_graph import PASSES, schedule
from p2pfleet.convert.whisper_graph.builder import BOOL, INT, Builder
from p2pfleet.sandbox.inside.model import open_session
from p2pfleet.tables.inputs.row_index import ROW_ERROR, OutputRow
from p2pfleet.tasks.model_config import packed_tokenizer
from p2pfleet.tasks.sound.recordings import recordings
from p2pfleet.tasks.transcribe import passes
from p2pfleet.tasks.transcribe.segments import SegmentDecoder
from tests.sound import tiny
from tests.sound.tiny import END, FRENCH, NO_STAMPS, RATE, STAMP, TRANSCRIBE

ABOUT = tiny.SETTINGS | {"languages": {str(FRENCH): "fr"}, "rate": RATE}
ABOUT["tokenizer"] = packed_tokenizer(json.loads(tiny.TOKENIZER.to_str()))
MANY = list(range(40))
"""Enough words for 20 s."""
CUT = -1


@cache
def planner():
    g, rules = Builder(io.BytesIO()), {"eos_token_id": END, "no_timestamps_token_id": NO_STAMPS}
    names = "speech", "span", "tries", "tokens", "resume"
    found = schedule.next_span(g, rules, schedule.Window(*[0] * 5, 1000, 1000, 500, 0), *names)
    found += (g.ones(schedule._repeated(g, "tokens")),)
    inputs, outputs = (
        [helper.make_tensor_value_info(n, BOOL if n == "speech" else INT, None) for n in some]
        for some in (names, found)
    )
    graph = helper.make_graph(g.nodes, "plan", inputs, outputs, g.constants)
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 20)], ir_version=9)
    session = open_session(model.SerializeToString())
    return lambda *values: session.run(None, dict(zip(names, map(np.array, values), strict=True)))


def tokens_of(script):
    """In a script, a float is a time, an integer a word, and a last ``CUT`` the token limit."""
    found = [STAMP + round(50 * one) if isinstance(one, float) else one for one in script]
    return found + [CUT if CUT in found else END] * (447 - len(found))


def output(choices, speech=((0, 20),), pieces=((0, 20),), scores=(-9, -0.2), **more):
    more |= {"speech": speech, "pieces": pieces}
    more = {key: np.rint(RATE * np.array(one)).astype(int).tolist() for key, one in more.items()}
    data = json.dumps([0, "a", more["pieces"][0][0], sum(more["pieces"][-1]), more])
    return OutputRow(np.ravel(choices), data, np.tile(scores, len(choices)))


def window(*scripts, speech=((0, 20),), **more):
    """Return the spans that the graph decodes in 20 s, and its output. Later passes say nothing."""
    flags, span, choices = np.zeros(1500, bool), [0, 1000, round(50 * speech[-1][1])], []
    for start, end in more.get("sound", speech):
        flags[round(50 * start) : round(50 * end)] = True
    tries = schedule.TRIES * (np.arange(1500) < 1000)
    while span[0] < span[1] and len(choices) < PASSES:
        tokens = [FRENCH, *tokens_of([*scripts, *[[0.0]] * PASSES][len(choices)])]
        choices.append([*span[:2], 1, *tokens])
        span, tries, _ = planner()(flags, span, tries, tokens, passes._resume(ABOUT, tokens) // 320)
    return [(row[0] / 50, row[1] / 50) for row in choices], output(choices, speech, **more)


def rows_of(*outputs, about=ABOUT):
    """Return each row's start, end, and flag or first word."""
    decoder, rows = SegmentDecoder(about), []
    for columns in (decoder.columns([one]) for one in outputs):
        names = "start", "end", "text", "flag", ROW_ERROR
        for start, end, text, flag, error in zip(*map(columns.get, names), strict=True):
            assert (bool(text), bool(error)) == (not flag, flag not in (None, "no speech"))
            rows.append((start, end, flag or text.split()[0]))
    return rows


def decoded(*scripts, about=ABOUT, **more):
    spans, found = window(*scripts, **more)
    return spans[1:], rows_of(found, about=about)


def test_covered_speech_takes_one_pass_and_gets_the_times_of_the_recording():
    script = [0.0, 1, 2, 4.0, 4.0, *MANY[3:], 12.0, 12.0, *MANY[4:], 19.0]
    assert decoded(script, pieces=((100, 12), (118, 8))) == (
        [], [(100, 104, "w1"), (104, 112, "w3"), (118, 125, "w4")],
    )  # fmt: skip


def test_a_segment_is_not_stretched_over_a_pause_to_the_edge_of_other_speech():
    script, speech = [0.0, *MANY, 7.6, 7.6, *MANY[1:], 20.0], ((2, 8), (9, 15))
    _, rows = decoded(script, speech=speech, pieces=((160, 8.5), (179.5, 11.5)))
    assert rows == [(161.8, 167.6, "w0"), (179.8, 186.2, "w1")]


def test_skipped_speech_is_decoded_once_more_by_itself_and_then_flagged():
    first, speech = [0.0, 1, 3.0, 12.0, 3, 15.0], ((0, 3), (6, 9), (12, 15), (17, 19))
    assert decoded(first, [0.0, 2, 30.0], speech=speech) == (
        [(5.7, 9.3), (16.7, 19.3)],
        [(0, 3, "w1"), (5.8, 9.2, "w2"), (12, 15, "w3"), (17, 19, "skipped")],
    )
    _, unsure = decoded(first, [0.0, 2, 3.6], speech=speech, scores=(-9, -1.5))
    assert [row[2] for row in unsure] == ["w1", "skipped", "w3", "skipped"]


def test_a_single_word_without_text_is_flagged():
    assert decoded([0.0, 1, 3.0], speech=((0, 3.5), (6, 6.5))) == (
        [], [(0, 3, "w1"), (6, 6.5, "skipped")],
    )  # fmt: skip


def test_an_unfinished_segment_comes_from_the_next_pass_and_only_once():
    assert decoded([0.0, *MANY, 8.0, 8.0, 2], [0.0, *MANY[2:], 11.0]) == (
        [(8, 20)], [(0, 8, "w0"), (8, 19, "w2")],
    )  # fmt: skip
    _, rows = decoded(*[[0.0, n, 2.0, 2.0] for n in range(PASSES)])
    assert rows[-2:] == [(10, 12, "w5"), (12, 20, "unfinished")]


@pytest.mark.parametrize(
    ("fault", "rest"),
    [
        ([0.0, *[1, 2] * 60, 20.0], [(10, 20, "repetition")]),
        ([0.0, *MANY, CUT], [(10, 20, "unfinished")]),
        ([0.0], [(10, 20, "skipped")]),
        ([0.0, 7, 8, 20.0], [(10, 11, "w7"), (11, 20, "skipped")]),
    ],
)
def test_a_window_that_fails_as_a_whole_is_tried_in_halves(fault, rest):
    assert decoded(fault, [0.0, *MANY, 10.0], fault) == (
        [(0, 10), (10, 20)],
        [(0, 10, "w0"), *rest],
    )


def test_a_loop_of_segments_keeps_the_first_and_is_decoded_again():
    loop = [one for n in range(19) for one in (float(n), 1, 2, n + 1.0)]
    assert decoded(loop, [0.0, *MANY, 19.0]) == ([(1, 20)], [(0, 1, "w1"), (1, 20, "w0")])
    assert decoded(loop)[1] == [(0, 1, "w1"), (1, 19, "repetition")]


def test_times_that_only_count_the_sentences_are_not_believed():
    """whisper-small does this on a telephone call. The rest alone would double its sentences."""
    counted = [one for n in range(9) for one in (float(n), n, n + 1.0)]
    halves = [0.3, *MANY[10:25], 8.3], [0.0, *MANY[25:], 10.0]
    assert decoded(counted, *halves, speech=((2, 20),)) == (
        [(1.7, 10), (10, 20)], [(0, 1, "no speech"), (2, 10, "w10"), (10, 20, "w25")],
    )  # fmt: skip
    assert decoded(counted, speech=((0, 9.5),))[0] == []
    assert decoded([*counted, 9.0, *[1] * 40, 20.0])[0] == [(0, 10), (10, 20)]


def test_an_unfinished_segment_is_not_stretched_over_the_skipped_speech_before_it():
    speech = (0, 3), (5, 8), (17, 20)
    assert decoded([0.0, 1, 3.0, 17.0, 2], [0.0, 2, 4.0], speech=speech) == (
        [(16, 20), (4.7, 8.3)], [(0, 3, "w1"), (5, 8, "skipped"), (16.8, 20, "w2")],
    )  # fmt: skip


def test_a_sentence_with_too_early_a_time_is_not_written_twice():
    _, rows = decoded([0.0, *MANY[:9], 5.0, 5.0, *MANY[20:], 9.0], [0.0, *MANY[18:], 11.0])
    assert rows == [(0, 5, "w0"), (5, 9, "repetition"), (9, 20, "w18")]
    for word, expected in ((39, "repetition"), (38, "w38")):
        assert decoded([0.0, *MANY, 19.0, 19.0], [0.0, word, 1.0])[1][1] == (19, 20, expected)


def test_a_text_that_repeats_across_windows_and_batches_is_flagged_at_each_reading():
    found = [
        window([0.0, word, 1.0], speech=((0, 1),), pieces=((40 * at, 20),))[1]
        for at, word in enumerate([1, 1, 1, 1, 1, 2, 1])
    ]
    expected = ["w1"] * 3 + ["repetition"] * 2 + ["w2", "w1"]
    assert [row[2] for row in rows_of(*found, *found)] == expected * 2


@pytest.mark.parametrize(
    "text",
    [
        "ბებიაჩემი მრავალი წლის განმავლობაში მდინარის პირას პატარა სოფელში ცხოვრობდა და ყოველ "
        "ზაფხულს მატარებლით მასთან მივდიოდით. ზამთარში იქ ძალიან ციოდა და საჭმელი ცოტა გვქონდა. ",
        "என் பாட்டி பல ஆண்டுகளாக ஆற்றங்கரையில் உள்ள ஒரு சிறிய கிராமத்தில் வசித்து வந்தார். ",
        "祖母は川のそばの小さな村に長い間住んでいました。",
        "No, no, no, it was very, very cold, and it cost 1,000,000,000. ",
    ],
)
def test_prose_is_no_loop_even_with_a_token_for_each_byte(text):
    assert not passes.repeated(list((text * 2).encode())).any()
    assert passes.repeated(list((text + text[:9] * 4).encode()))[-1]


def test_text_without_speech_is_set_aside():
    _, rows = decoded([0.0, 1, 3.0, 10.0, 2, 12.0], speech=((0, 3),))
    assert rows[1] == (10, 12, "no speech")
    assert decoded([0.0, *MANY, 20.0], scores=(-0.1, -1.2)) == ([], [(0, 20, "no speech")])


def test_the_vocabulary_is_text_only_where_it_is_spoken():
    about, short = ABOUT | {"prompt": "w1, w2, W3, w4"}, ((0, 3),)
    assert decoded([0.0, 1, 3.0], speech=short, about=about)[1] == [(0, 3, "w1")]
    assert decoded([0.0, 1, 2, 3, 3.0], speech=short, about=about)[1] == [(0, 3, "skipped")]
    assert decoded([0.0, 1, 3.0], detected=(), sound=(), about=about) == ([], [(0, 3, "no speech")])
    assert decoded([0.0, 9, 3.0], detected=(), sound=(), about=about) == ([], [(0, 3, "w9")])


def test_the_output_of_release_0_4_0_gets_rows_for_its_skipped_speech():
    scripts = [0.0, *MANY, 8.0, 8.0, 2], [0.0, 2, 3, 3.0], []
    found = output([[FRENCH, TRANSCRIBE, *tokens_of(one)] for one in scripts])
    about = {key: value for key, value in ABOUT.items() if key != "format"}
    assert rows_of(found, about=about) == [(0, 8, "w0"), (8, 11, "w2"), (11, 20, "skipped")]


PHRASES = st.builds(
    list.__mul__, st.lists(st.integers(0, 3), min_size=1, max_size=7), st.integers(1, 9)
)
TIMES = st.lists(
    st.integers(0, 100).map(lambda n: n / 5), min_size=2, max_size=10, unique=True
).map(sorted)


@st.composite
def scripts(draw):
    times = draw(TIMES)
    found = [
        x for a, b in zip(times[::2], times[1::2], strict=False) for x in (a, *draw(PHRASES), b)
    ]
    return found + draw(st.sampled_from([[], times[-1:], [times[-1], 5], [times[-1], 5, CUT]]))


@given(st.lists(PHRASES, min_size=1, max_size=5))
def test_the_graph_and_the_publisher_find_the_same_loops(phrases):
    words = np.concatenate(phrases)
    found = planner()([True] * 1500, [0, 1000, 1000], [2] * 1500, words, 0)[2]
    assert found.tolist() == passes.repeated(words).tolist()


@given(st.lists(scripts(), max_size=PASSES), TIMES)
def test_whatever_the_model_writes_all_speech_is_accounted_for(scripts, times):
    speech = list(zip(times[::2], times[1::2], strict=False))
    _, found = window(*scripts, speech=speech)
    edges = [0, *(time for row in rows_of(found) for time in row[:2]), 20]
    assert edges == sorted(edges)
    for start, end in list(pairwise(edges))[::2]:
        assert sum(max(0, min(b, end) - max(a, start)) for a, b in speech) <= 1.2
    (total,) = recordings([SegmentDecoder(ABOUT).columns([found])])
    assert total.text_s + total.flagged_s == pytest.approx(sum(b - a for a, b in speech), abs=0.02)
