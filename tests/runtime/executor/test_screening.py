"""Outputs are screened before they settle. The fake model returns its input, and declares `y`."""

from __future__ import annotations

import numpy as np
import pytest
import trio
from msgspec.structs import replace

from p2pfleet.core.effects import CheckItems, Compare, Execute
from p2pfleet.core.errors import Malformed
from p2pfleet.core.events import Compared, ItemsChecked, UnitExecuted
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import Digest, cid_of, sha256
from p2pfleet.core.model.job import RunOptions, Trust, UnitInput, UnitTable
from p2pfleet.core.rules.custody import SMALL_BYTES
from p2pfleet.core.wire.generation import draft_of, prompt_bundle, with_draft
from p2pfleet.core.wire.tables import with_options
from p2pfleet.ports.sandbox import DeclaredOutput, Execution, ExecutionFault
from p2pfleet.runtime.executor.inputs import ASK_AGAIN_S
from p2pfleet.runtime.executor.signature import Signature
from tests.runtime.fake_sandbox import FOREVER, FakeChild
from tests.runtime.workbench import JOB, PUBLISHER, Peers, bench, ref_to
from tests.sandbox.guarded import guarded
from tests.sandbox.models import bundle
from tests.support.runtime.batches import FAILED, ITEMS, batched_job, check, item, output
from tests.support.runtime.screening import AUDITED, CIPHER, answer, own_job, screen, with_table
from tests.support.waiting import until

KEEPER = PUBLISHER


def recovered_job(packs, shelf, options=None):
    """A job whose packs, each a list of inputs, are not here."""
    units = [
        UnitInput(number, sum(map(len, pack[:n])), len(data), Digest(sha256(data)))
        for number, pack in enumerate(shelf)
        for n, data in enumerate(pack)
    ]
    table = UnitTable(tuple(cid_of(b"".join(pack)) for pack in shelf), tuple(units))
    job = own_job(packs, b"x", trust=AUDITED)
    job = replace(job, units=len(units), total_bytes=sum(unit.length for unit in units))
    return with_table(packs, job, table if options is None else with_options(table, options))


MALFORMED = {
    "junk": b"junk",
    "trailing byte": item(4) + b"\0",
    "no outputs": bundle(),
    "name": bundle(z=np.float32([4])),
    "dtype": bundle(y=np.int32([4])),
    "one more": bundle(y=np.float32([4]), z=np.float32([4])),
}


@pytest.mark.parametrize("bad", MALFORMED.values(), ids=MALFORMED)
@pytest.mark.parametrize("private", [False, True])
@guarded()
async def test_one_malformed_item_refutes_its_batch_without_an_execution(packs, bad, private):
    claimed = output(at1=FAILED, at3=bad)
    async with bench(packs) as there:
        await there.open(batched_job(packs, private))
        ciphertext = CIPHER.unit(0).encrypt("output", claimed) if private else claimed
        assert await check(there, ciphertext) == ("malformed", (1,), [])


@pytest.mark.parametrize(
    ("claimed", "verdict", "executions"),
    [(item(9), "same", 0), (item(1, 1), "different", 1), (MALFORMED["name"], "malformed", 0)],
)
@guarded()
async def test_a_plain_unit_is_one_item(packs, claimed, verdict, executions):
    async with bench(packs) as there:
        await there.open(own_job(packs, item(1)))
        assert await screen(there, claimed) == (verdict, ())
        assert len(there.own.calls) == executions


TWO = Signature([DeclaredOutput("a", "bool", (None,)), DeclaredOutput("b", "uint8", (2, None))])


def test_every_bit_of_a_uniform_batch_is_judged_as_it_is_alone():
    good = bundle(a=np.bool_([1, 0]), b=np.uint8([[1], [2]]))

    def found(bundles):
        try:
            return bool(TWO.suspects(bundles))
        except Malformed:
            return None

    seen = set()
    for bit in range(8 * len(good)):
        changed = bytearray(good)
        changed[bit // 8] ^= 1 << bit % 8
        alone = found([bytes(changed)])
        assert found([good, bytes(changed), good]) is found([bytes(changed)] * 2) is alone
        seen.add(alone)
    assert seen == {None, False}
    assert TWO.suspects([good, bundle(a=np.bool_([1, 0]), b=np.uint8([[1, 2]]))]) == [1]


def test_outputs_in_another_order_are_malformed():
    with pytest.raises(Malformed):
        TWO.suspects([bundle(b=np.uint8([[1], [2]]), a=np.bool_([1]))])


@pytest.mark.parametrize("odd", [item(4, 4), bundle(y=np.float32([[4]]))], ids=["axis", "rank"])
@guarded()
async def test_an_item_of_an_unexpected_shape_is_executed(packs, odd):
    async with bench(packs) as there:
        await there.open(batched_job(packs))
        assert await check(there, output(at3=odd)) == ("different", (), [3])
        assert await check(there, output(at5=odd)) == ("different", (), [3, 5])


@pytest.mark.parametrize(("dtype", "shape"), [("float32", (7, 7)), (None, None)])
@guarded()
async def test_a_wrong_or_missing_declaration_costs_one_execution_a_job(packs, dtype, shape):
    reads = []
    declared = [DeclaredOutput("y", dtype, shape)]
    async with bench(packs, declared_outputs=lambda model: reads.append(1) or declared) as there:
        await there.open(batched_job(packs))
        assert await check(there, output()) == ("same", (), [0])
        assert await check(there, output(at3=item(99))) == ("same", (), [0])
        assert await check(there, output(at3=MALFORMED["dtype"])) == ("malformed", (), [0])
    assert len(reads) == 1


@guarded()
async def test_a_dtype_that_the_first_execution_shows_holds_for_the_same_batch(packs):
    async with bench(packs, declared_outputs=lambda _: [DeclaredOutput("y", None, None)]) as there:
        await there.open(batched_job(packs))
        assert await check(there, output(at3=MALFORMED["dtype"])) == ("malformed", (), [0])


@guarded()
async def test_few_checks_hold_their_data_and_none_keeps_a_screening_waiting(packs):
    async with bench(packs) as there:
        await there.open(own_job(packs, *ITEMS))
        there.own.unit_s = FOREVER
        packs.add(ITEMS[0])
        for unit in range(7):
            there.act(CheckItems(JOB, unit, sha256(ITEMS[0]), (0,), False))
        executing = there.executor._checkers[JOB].executing
        await until(lambda: executing.statistics().tasks_waiting >= 5, 0.002)
        assert executing.borrowed_tokens == 2
        assert await screen(there, ITEMS[7], 7) == ("same", ())


@guarded()
async def test_a_check_stops_at_a_near_item(packs):
    async with bench(packs, declared_outputs=lambda _: [DeclaredOutput("y", None, None)]) as there:
        await there.open(batched_job(packs))
        assert await check(there, output(at0=item(1.001)), (5,)) == ("near", (), [0])


@guarded()
async def test_an_item_that_cannot_be_executed_here_hides_no_false_failure(packs):
    async with bench(packs) as there:
        await there.open(batched_job(packs))
        there.own.poison = ITEMS[1]
        assert (await check(there, output(at1=item(2, 2))))[0] == "unable"
        assert (await check(there, output(at1=item(2, 2), at6=FAILED)))[0] == "incomplete"


@pytest.mark.parametrize(
    ("claimed", "verdict"),
    [
        (answer([5]), "same"),
        (answer([5, 0, 7]), "same"),
        (answer([5, 6, 7, 8]), "malformed"),
        (answer([]), "malformed"),
        (answer([5, -1]), "malformed"),
        (answer([5, 6], rows=1), "malformed"),
        (answer([5, 6], columns=3), "malformed"),
        (answer([[5, 6]]), "malformed"),
        (bundle(tokens=np.int32([5])), "malformed"),
        (bundle(), "malformed"),
    ],
    ids=range(10),
)
@guarded()
async def test_a_generated_answer_is_screened_without_an_execution(packs, claimed, verdict):
    async with bench(packs) as there:
        options = RunOptions(decoding=Decoding(3))
        await there.open(own_job(packs, prompt_bundle([1]), options=options))
        assert await screen(there, claimed) == (verdict, ())
        assert not there.own.started


@guarded()
async def test_each_pack_of_a_recovered_job_is_asked_for_once(packs):
    inputs = [item(n) for n in range(40)]
    shelf = [inputs[:20], inputs[20:]]
    async with bench(packs, peers=Peers((b"".join(shelf[0]),))) as there:
        await there.open(recovered_job(packs, shelf))
        packs.add(item(1))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("p2pfleet.runtime.executor.inputs.ASK_AGAIN_S", 1e6)
            for unit in range(40):
                there.act(CheckItems(JOB, unit, sha256(item(1)), (), True, (KEEPER,)))
            found = {
                e.unit: (e.verdict, e.failed)
                for e in [await there.next(ItemsChecked) for _ in inputs]
            }
        assert found == {n: ("same" if n < 20 else "unavailable", ()) for n in range(40)}
        assert there.peers.sources == [KEEPER, KEEPER]
        assert await screen(there, b"junk", 30, (KEEPER,)) == ("malformed", ())
        there.peers.shelf = Peers((b"".join(shelf[1]),)).shelf
        await trio.sleep(ASK_AGAIN_S)
        assert await screen(there, item(1), 30, (KEEPER,)) == ("same", ())
        packs.remove(bytes(JOB))  # deletes what the job has pinned
        assert not any(packs.has(cid_of(b"".join(pack))) for pack in shelf)


@guarded()
async def test_a_pack_that_is_here_is_pinned_and_one_that_vanishes_is_missed(packs):
    async with bench(packs) as there:
        await there.open(own_job(packs, item(1), item(2), trust=AUDITED))
        assert await screen(there, item(1), sources=(KEEPER,)) == ("same", ())
        assert there.peers.sources == []
        packs.remove(bytes(JOB))
        assert await screen(there, item(2), 1) == ("unavailable", ())


@guarded()
async def test_without_audits_only_a_failed_item_needs_the_input(packs):
    async with bench(packs) as there:
        await there.open(
            replace(recovered_job(packs, [[output()]], RunOptions(8, 8)), trust=Trust())
        )
        assert await screen(there, output(at1=item(9)), sources=(KEEPER,)) == ("same", ())
        assert there.peers.sources == []
        assert await screen(there, output(at1=FAILED), sources=(KEEPER,)) == ("unavailable", (1,))


@pytest.mark.parametrize("private", [False, True])
@guarded()
async def test_the_sample_of_a_screened_unit_asks_no_peer(packs, monkeypatch, private):
    """A generation job, where a tie needs the input once more. Its pack is too large to come whole
    for an execution."""

    async def decode(child, inputs):
        if inputs not in (prompt, with_draft(prompt, draft_of(theirs), 4_000)):
            raise ExecutionFault("input", "another prompt")
        return Execution(mine if inputs == prompt else theirs, 1, 1)

    def encrypt(purpose, data):
        return CIPHER.unit(0).encrypt(purpose, data) if private else data

    monkeypatch.setattr(FakeChild, "execute", decode)
    prompt, mine, theirs = prompt_bundle([1]), answer([5]), answer([6])
    pack, claimed = [encrypt("input", prompt), bytes(SMALL_BYTES)], encrypt("output", theirs)
    options, chosen = RunOptions(decoding=Decoding(3)), () if private else None
    job = own_job(packs, *pack, options=options, chosen=chosen, trust=AUDITED)
    packs.pin(b"old folder", [cid_of(b"".join(pack))])
    packs.remove(b"old folder")
    async with bench(packs, peers=Peers((b"".join(pack),))) as there:
        await there.open(job)
        assert await screen(there, claimed, sources=(KEEPER,)) == ("same", ())
        there.act(Execute(JOB, 0, ()))
        own = await there.next(UnitExecuted)
        there.act(Compare(JOB, 0, ref_to(claimed), own.digest, ()))
        assert (await there.next(Compared)).verdict == "same"
        there.act(CheckItems(JOB, 0, sha256(claimed), (0,), False))
        assert (await there.next(ItemsChecked)).verdict == "same"
        assert (len(there.peers.asked), there.peers.together) == (1, [])
