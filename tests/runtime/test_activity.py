"""One state for a machine: which reason wins, the setting behind it, and what the log repeats."""

import logging

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from p2pfleet.config.editing import SECTIONS
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.energy import Decision, Reason
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.job import Limits
from p2pfleet.core.rules.admission import beyond
from p2pfleet.core.rules.consent import unwanted
from p2pfleet.core.state.node.handlers.models import NO_ROOM
from p2pfleet.runtime.activity import LOOK_S, log_states, machine_state

FREE = Decision("run", 100, Reason("free"), True)
MOST, PEER = Limits(2**28, 1000, 2**20), PeerId(bytes(32))


def paused(code, preference, text):
    return Decision("pause", 0, Reason(code, preference), False, sentence=f"paused: {text}")


def state(decision, *reasons):
    return machine_state(decision, list(zip("AB", reasons or [decision.sentence], strict=False)))


@pytest.mark.parametrize(
    ("reason", "setting"),
    [
        (beyond(replace(MOST, memory_bytes=2**29), MOST), "memory_mb"),
        (beyond(replace(MOST, output_bytes=2**21), MOST), "memory_mb"),
        (beyond(replace(MOST, cpu_ms=2000), MOST), "unit_cpu_s"),
        (NO_ROOM, "disk_mb"),
        (unwanted(Choice(deny=(PEER,)), PEER, "art", False), "deny"),
        (unwanted(Choice(strangers=False), PEER, "art", False), "strangers"),
        (unwanted(Choice(not_subjects=("art",)), PEER, "art", False), "not_subjects"),
        (unwanted(Choice(subjects=("medicine",)), PEER, "art", False), "subjects"),
    ],
)
def test_a_skipped_job_names_the_setting_behind_it(reason, setting):
    assert state(FREE, f"the last job, 0a1b, was skipped: {reason}")["setting"] == setting
    assert setting in SECTIONS


def test_several_projects_have_one_state():
    slow = Decision("throttle", 50, Reason("cpu_share", "cpu_share_pct"), True, sentence="running")

    assert state(FREE, "no peer", "")["sentence"] == "computing"
    assert state(slow, "", "no job")["setting"] == "cpu_percent"
    assert state(slow, "no peer", "no peer") == {
        "kind": "idle", "code": "", "sentence": "idle: no peer", "setting": "",
    }  # fmt: skip
    assert state(FREE, "no peer", "no job")["sentence"] == "idle: A: no peer; B: no job"
    assert state(FREE, "no peer", "paused: the disk is full")["kind"] == "paused"


def test_the_log_has_each_new_reason_and_no_new_figure(caplog):
    busy = [paused("others_cpu", "max_others_cpu_pct", f"others use {n} %") for n in (90, 80, 95)]
    skipped = [state(FREE, f"job {job} needs {n} MiB") for job, n in (("ab1c", 9), ("77f", 8))]
    states = [
        state(paused("unheard", "max_others_cpu_pct", "no data")), *map(state, busy),
        *[state(FREE, "no peer")] * 3, *skipped, *skipped,
        *[state(FREE, "")] * 2, state(FREE, "no unit"), *[state(FREE, "")] * 2,
    ]  # fmt: skip

    async def follow():
        with trio.move_on_after(LOOK_S * (len(states) + 0.5)):
            await log_states(iter(states).__next__)

    with caplog.at_level(logging.INFO, "p2pfleet.runtime.activity"):
        trio.run(follow, clock=trio.testing.MockClock(autojump_threshold=0))

    assert caplog.messages == [
        "paused: no data", "paused: others use 90 %", "idle: no peer",
        "idle: job 77f needs 8 MiB", "computing",
    ]  # fmt: skip
