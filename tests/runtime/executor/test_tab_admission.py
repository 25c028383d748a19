"""A gateway's check of a stored model: its hash, and further attempts after a passing failure."""

from __future__ import annotations

from types import SimpleNamespace

import trio
from msgspec.structs import replace
from trio.testing import MockClock

from p2pfleet.adapters.browser import admission
from p2pfleet.core import events as ev
from p2pfleet.core.model.job import PLAIN
from p2pfleet.core.rules.tabs import UNCHECKED
from p2pfleet.ports.sandbox import ExecutionFault, ModelSignature
from p2pfleet.runtime.executor.tabs.visitors import VisitorRuns
from tests.core.samples import manifest

JOB, MODEL = bytes(32), b"a model"


def check(packs, faults, outdated=str):
    """Return the events of one ``AdmitToTabs``, each with its time."""
    terms, told = replace(manifest(), model=packs.add(MODEL), model_bytes=len(MODEL)), []

    async def inspect(model, limits):
        with model.open() as file:
            assert file.read(model.size) == MODEL
        if faults:
            raise faults.pop(0)
        return ModelSignature((), ())

    async def submit(event):
        told.append((trio.current_time(), event))

    async def main():
        started, inputs = [], SimpleNamespace(needs=(), largest=1)
        opened = SimpleNamespace(manifest=terms, inputs=inputs, ciphers=None, options=PLAIN)
        context = SimpleNamespace(packs=packs, submit=submit, start=lambda *w: started.append(w[1]))
        runs = VisitorRuns(context, {JOB: SimpleNamespace(job=opened)}, outdated)
        runs.admission = admission(SimpleNamespace(inspect=inspect))
        runs.admit(JOB)
        for event in await started[0]():
            await submit(event)

    trio.run(main, clock=MockClock(autojump_threshold=0))
    return told


def test_a_check_that_is_killed_or_times_out_is_repeated_with_back_off(packs):
    faults = [ExecutionFault(kind, "") for kind in ("killed", "wall", "crash", "memory", "cpu")]
    told = check(packs, [*faults, *[OSError("no descriptors")] * 5])
    assert [event.reason for _, event in told] == [UNCHECKED] * 10 + [""]
    assert [at for at, _ in told] == [0, 2, 6, 14, 30, 62, 126, 254, 510, 1022, 1622]


def test_a_refused_model_is_not_checked_again(packs):
    ((_, event),) = check(packs, [ExecutionFault("model", "it loops")])
    assert "refused: it loops" in event.reason


def test_tabs_are_admitted_once_the_network_accepts_their_engine(packs):
    answers = ["too old", ""]
    told = check(packs, [], lambda: answers.pop(0))
    assert [event.reason for _, event in told] == ["too old", ""]


def test_a_damaged_model_is_deleted_and_fetched_again(packs):
    cid = packs.add(MODEL)
    path = packs.locate(cid)[0]
    path.chmod(0o600)
    path.write_bytes(MODEL.upper())
    packs.add = lambda data: cid
    (_, refusal), (_, again) = check(packs, [])
    assert "damaged" in refusal.reason
    assert (type(again), again.final, packs.has(cid)) == (ev.JobUnavailable, False, False)
