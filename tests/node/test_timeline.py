"""The spans of a volunteer's last 24 hours."""

import typing
from types import SimpleNamespace

import pytest
import trio

from p2pfleet.core.model.energy import Code
from p2pfleet.energy.preview.chart import WORDS
from p2pfleet.node.timeline import DAY_MS, SPANS_MAX, TIMELINE_FILE, Span, Spans, Timeline


def test_samples_become_spans_and_a_restart_leaves_a_gap():
    spans = Spans([Span(0, 5, "idle", "")])
    for at, state, reason in [
        (10, "idle", ""), (20, "idle", ""), (30, "paused", "driving"),
        (40, "paused", "battery low"), (40, "computing", ""), (50, "computing", ""),
    ]:  # fmt: skip
        spans.note(at, state, reason)

    assert spans.items == [
        Span(0, 5, "idle", ""),
        Span(10, 30, "idle", ""),
        Span(30, 40, "paused", "driving"),
        Span(40, 50, "computing", ""),
    ]


def test_units_that_ran_between_two_samples_count_as_computing():
    spans = Spans([])
    for at, worked in [(0, False), (10, False), (20, True), (30, True), (40, False)]:
        spans.note(at, "idle", "", worked=worked)

    assert spans.items == [
        Span(0, 10, "idle", ""), Span(10, 30, "computing", ""), Span(30, 40, "idle", ""),
    ]  # fmt: skip


def test_old_spans_and_those_of_a_wrong_clock_are_dropped():
    spans = Spans(
        [Span(0, 5, "idle", ""), Span(10, 20, "idle", ""), Span(0, 9 * DAY_MS, "idle", "")]
    )

    spans.note(DAY_MS + 10, "computing", "")

    assert [span.start_ms for span in spans.items] == [10, DAY_MS + 10]


def test_a_flapping_sensor_cannot_grow_the_timeline():
    spans = Spans([])
    for at in range(SPANS_MAX + 50):
        spans.note(at, "paused", str(at % 2))

    assert len(spans.items) == SPANS_MAX


def test_every_reason_for_a_pause_has_words():
    assert set(typing.get_args(Code)) - {"free"} <= WORDS.keys()


@pytest.mark.parametrize(("heard_days", "kept"), [(7, [Span(1, 2, "idle", "")]), (0, [])])
def test_the_timeline_survives_a_restart_unless_no_readings_are_kept(tmp_path, heard_days, kept):
    async def run(now_ms, days):
        timeline = Timeline(
            SimpleNamespace(data_dir=tmp_path, heard_days=days),
            SimpleNamespace(slots=1, executed=0, under_way=0),
            SimpleNamespace(decision=SimpleNamespace(action="run"), decided=Stop()),
            SimpleNamespace(wall_ms=iter([now_ms, *[now_ms + 1] * 9]).__next__),
            SimpleNamespace(reason=""),
        )
        with pytest.raises(InterruptedError):
            await timeline.run()
        return timeline.view()["spans"]

    class Stop:
        async def wait(self):
            raise InterruptedError

    trio.run(run, 1, 7)

    assert trio.run(run, 10, heard_days) == [*kept, Span(10, 11, "idle", "")]
    assert (tmp_path / TIMELINE_FILE).exists() == bool(kept)
