"""The publisher executes single items of a batch. The fake model returns its input."""

from __future__ import annotations

from collections import Counter
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
import trio

from p2pfleet.core.effects import CheckItems, Compare
from p2pfleet.core.events import Compared, ItemsChecked
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.job import PLAIN, Exact
from p2pfleet.core.wire.batches import decode_batch, encode_batch
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.runtime.executor import item_checks
from p2pfleet.runtime.executor.comparison import batch_verdict
from p2pfleet.runtime.executor.pipeline import calls
from tests.runtime.workbench import JOB, bench, ref_to
from tests.sandbox.guarded import guarded
from tests.sandbox.models import bundle
from tests.support.runtime.batches import FAILED, ITEMS, LOCK, batched_job, check, item, output


@pytest.mark.parametrize(
    ("theirs", "ours", "rule", "verdict"),
    [
        ([item(1e6), item(1)], [item(1e6 + 50), item(1)], Tolerance(), "same"),
        # A large item lends its tolerance to no other.
        ([item(1e6), item(1)], [item(1e6), item(2)], Tolerance(), "different"),
        ([item(1), item(1)], [item(1), item(1.001)], Tolerance(), "near"),
        ([item(1), FAILED], [item(1), "model: no"], Exact(), "same"),
        ([item(1), FAILED], [item(1.001), item(1)], Tolerance(), "incomplete"),
        ([item(1), item(1)], [item(1), FAILED], Tolerance(), "incomplete"),
        ([FAILED, item(1)], [item(1), item(2)], Tolerance(), "different"),
        ([item(1)], [item(1), item(1)], Tolerance(), "different"),
        ([item(1), item(1)], [item(1)], Tolerance(), "different"),
    ],
)
def test_batches_are_compared_item_by_item(theirs, ours, rule, verdict):
    assert batch_verdict(encode_batch(theirs), encode_batch(ours), rule) == verdict


@pytest.mark.parametrize(
    ("claimed", "items", "expected"),
    [
        (output(), (), ("same", (), [])),
        (output(at3=item(99)), (2, 6), ("same", (), [2, 6])),
        (output(at3=item(99)), (3, 6), ("different", (), [3, 6])),
        (output(at3=item(4.004)), (3,), ("near", (), [3])),
        (encode_batch([FAILED] * 8), (), ("incomplete", tuple(range(8)), [0])),
        (encode_batch(ITEMS[:7]), (), ("malformed", None, [])),
        (b"junk", (), ("malformed", None, [])),
    ],
    ids=["nothing drawn", "missed", "found", "near", "false failures", "short", "junk"],
)
@guarded()
async def test_only_drawn_and_failed_items_are_executed(packs, claimed, items, expected):
    async with bench(packs) as there:
        await there.open(batched_job(packs))
        assert await check(there, claimed, items) == expected
        assert len(there.own.started) == bool(expected[2]), "no model is loaded for nothing"


@guarded()
async def test_a_true_failure_does_not_hide_a_later_false_one(packs):
    async with bench(packs) as there:
        await there.open(batched_job(packs))
        there.own.poison = ITEMS[1]
        assert (await check(there, output(at1=FAILED)))[:2] == ("same", (1,))
        assert (await check(there, output(at1=FAILED, at7=FAILED)))[0] == "incomplete"
        assert (await check(there, output(at7=FAILED), failures=False))[:2] == ("same", (7,))


@pytest.mark.parametrize(
    ("kind", "verdict"), [("memory", "unable"), ("wall", "unable"), ("model", "incomplete")]
)
@guarded()
async def test_a_result_is_invented_only_if_no_machine_can_run_its_item(packs, kind, verdict):
    async with bench(packs) as there:
        await there.open(batched_job(packs))
        there.own.unit_fault = ExecutionFault(kind, "no")
        assert (await check(there, output(), (5,)))[0] == verdict


@guarded()
async def test_the_items_of_a_private_batch_are_checked(packs):
    async with bench(packs) as there:
        await there.open(batched_job(packs, private=True))
        ciphertext = LOCK.encrypt("output", output(at3=item(99)))
        assert (await check(there, ciphertext, (2,)))[0] == "same"
        assert (await check(there, ciphertext, (3,)))[0] == "different"
        assert (await check(there, output()))[0] == "malformed", "it is not encrypted"


@guarded()
async def test_an_output_that_is_gone_is_reported_lost(packs):
    async with bench(packs) as there:
        await there.open(batched_job(packs))
        there.act(CheckItems(JOB, 0, sha256(b"gone"), (), True))
        assert (await there.next(ItemsChecked)).verdict == "lost"


@pytest.mark.parametrize("opened", [False, True])
@guarded()
async def test_compare_reads_the_outputs_of_a_batched_job_as_batches(packs, opened):
    theirs = output(at3=item(4.00001))
    async with bench(packs) as there:
        there.known[JOB] = batched_job(packs)
        if opened:
            await there.open(there.known[JOB])
        packs.add(theirs)
        there.act(Compare(JOB, 0, ref_to(theirs), sha256(output()), (), batched=not opened))
        assert (await there.next(Compared)).verdict == "same"


@guarded()
async def test_a_check_that_waits_for_a_child_holds_only_its_drawn_items(packs, monkeypatch):
    alive, held = Counter(), []

    class Tracked(bytes):
        def __del__(self):
            alive["items"] -= 1

    def decode(data, count):
        alive["items"] += count
        return list(map(Tracked, decode_batch(data, count)))

    async def run(bundles, *_):
        held.append(alive["items"])
        return list(bundles), 0

    monkeypatch.setattr(item_checks, "decode_batch", decode)
    monkeypatch.setattr(item_checks, "decode_inputs", decode)
    monkeypatch.setattr(calls, "run_items", run)
    async with bench(packs) as there:
        await there.open(batched_job(packs))
        assert (await check(there, output(), (2,)))[0] == "same"
    assert held == [2], "one input and one output"


@guarded()
async def test_the_log_numbers_units_as_the_commands_do(packs, caplog):
    caplog.set_level("INFO")
    async with bench(packs) as there:
        await there.open(batched_job(packs))
        await check(there, b"junk")
    assert "units 0 to 7 of job" in caplog.text


@guarded()
async def test_a_check_that_cannot_run_blames_nobody(packs, monkeypatch):
    (answer,) = await item_checks.check_items(CheckItems(JOB, 0, sha256(b""), (3,), True), None)
    assert answer.verdict == "unable"
    monkeypatch.setattr(item_checks._Check, "_execute", Mock(side_effect=KeyError("evicted")))
    async with bench(packs) as there:
        await there.open(batched_job(packs))
        assert (await check(there, output(at3=item(99)), (3,)))[0] == "unable"


OURS, THEIRS = (bundle(tokens=np.int32([1, last])) for last in (2, 3))


@pytest.mark.parametrize(
    ("fetched", "checked", "verdict"),
    [
        (THEIRS, Mock(outputs=THEIRS), "same"),
        (THEIRS, Mock(outputs=OURS), "different"),
        (THEIRS, ExecutionFault("memory", "no"), "near"),
        (trio.TooSlowError(), None, "unavailable"),
    ],
    ids=["a tie", "no tie", "our fault", "no candidate"],
)
@guarded()
async def test_other_tokens_are_wrong_only_if_the_model_says_so(
    packs, monkeypatch, fetched, checked, verdict
):
    packs.add(OURS)
    job = Mock(options=PLAIN, cipher=lambda _: None, input_of=AsyncMock())
    job.drafts.executed, job.manifest.comparison = {sha256(OURS)}, Exact()
    child = Mock(execute=AsyncMock(side_effect=[checked]))
    pipeline = Mock(job=job, calls=Mock(child_for_check=lambda: nullcontext(child)))
    monkeypatch.setattr(item_checks, "fetch_into_memory", AsyncMock(side_effect=[fetched]))
    effect = Compare(JOB, 0, ref_to(THEIRS), sha256(OURS), ())
    assert await item_checks.judge_tie(effect, pipeline, packs, None) == verdict
