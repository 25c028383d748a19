"""Batches of prompts: their size, their drafts, and the publisher's checks of single prompts."""

from __future__ import annotations

import numpy as np
import pytest

from p2pfleet.core.effects import CheckItems, Compare, Execute
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.events import Compared, ItemsChecked, UnitExecuted
from p2pfleet.core.model.decoding import DRAFT_BYTES_MAX, Decoding, prompts_that_fit
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.rules.admission import table_fault
from p2pfleet.core.rules.terms import Load
from p2pfleet.core.wire.batches import encode_batch
from p2pfleet.core.wire.generation import decode_drafts, draft_of, encode_drafts, prompt_bundle
from p2pfleet.core.wire.tables import decode_table
from p2pfleet.core.wire.tensors import decode_bundle
from p2pfleet.ports.sandbox import Execution
from p2pfleet.publishing.node.submit.batch_size import Audience, prompts_per_batch
from p2pfleet.runtime.crypto.private_jobs import encrypted_length
from tests.runtime.conftest import packs  # noqa: F401
from tests.runtime.fake_sandbox import FakeChild
from tests.runtime.workbench import JOB, bench, ref_to
from tests.sandbox.guarded import guarded
from tests.support.requests import flat_request
from tests.support.runtime.screening import AUDITED, CIPHER, answer, own_job, screen

OPTIONS = RunOptions(3, 3, decoding=Decoding(3))
PROMPTS = encode_batch([prompt_bundle([token]) for token in (10, 20, 30)])


@pytest.mark.parametrize(
    ("prompts", "prompt_ms", "volunteers", "size"),
    [
        (300_000, 530, 0, 37),
        (300_000, 530, 24, 37),
        (300_000, 10_000, 20, 1),
        (500, 530, 4, 1),
        (99, 2, 4, 1),
        (3_000, 2, 4, 64),
    ],
)
def test_prompts_are_batched_only_where_it_pays(prompts, prompt_ms, volunteers, size):
    load = Load(prompts, 300 * prompts, 300, 1_500, 1000 * prompt_ms, False, prompts_that_fit(64))
    assert prompts_per_batch(flat_request("model"), load, Audience(volunteers)) == (size, "")


@pytest.mark.parametrize("length", [1, 100, 256, 6_000])
def test_the_longest_answers_fit_a_private_draft(length):
    drafts = [np.full(length, 151_643, "<i4").tobytes()] * prompts_that_fit(length)
    assert decode_drafts(encode_drafts(drafts), len(drafts)) == drafts
    assert encrypted_length(len(encode_drafts(drafts))) <= DRAFT_BYTES_MAX


def test_a_draft_that_is_too_long_loses_its_last_tokens():
    drafts = [np.arange(4_000, dtype="<i4").tobytes()] * 4
    data = encode_drafts(drafts)
    assert encrypted_length(len(data)) <= DRAFT_BYTES_MAX
    assert decode_drafts(data, 4) == [*drafts[:2], drafts[0][: 4 * 1_719], b""]


def test_a_batch_has_at_most_64_prompts(packs):  # noqa: F811
    for size, refused in ((64, False), (65, True)):
        job = own_job(packs, PROMPTS, options=RunOptions(size, size, decoding=Decoding(3)))
        assert bool(table_fault(decode_table(packs.read(job.table)), job)) == refused


@pytest.fixture
def passes(monkeypatch):
    """A model that answers a prompt with its token, and accepts the next token as a tie."""
    drafted = []

    async def decode(child, inputs):
        given = {one.name: np.frombuffer(one.data, "<i4") for one in decode_bundle(inputs, 999)}
        right, draft = given["prompt"][0], given.get("draft", [0])[0]
        drafted.extend(given.get("draft", ()))
        return Execution(answer([draft if draft == right + 1 else right]), 1, 1)

    monkeypatch.setattr(FakeChild, "execute", decode)
    return drafted


@pytest.mark.parametrize(
    ("last", "verdict"),
    [(answer([30]), "same"), (answer([1, 2, 3, 4]), "malformed"), ("cpu: no", "incomplete")],
    ids=range(3),
)
@guarded()
async def test_every_prompt_of_a_batch_is_screened(packs, passes, last, verdict):  # noqa: F811
    async with bench(packs) as there:
        await there.open(own_job(packs, PROMPTS, options=OPTIONS))
        assert (await screen(there, encode_batch([answer([10]), answer([20]), last])))[0] == verdict


@pytest.mark.parametrize(
    ("claimed", "verdict", "checked"),
    [
        ((answer([11]), answer([20]), answer([31])), "same", [11, 31]),
        ((answer([11]), answer([22]), answer([31])), "different", [11, 22]),
        ((answer([11]), answer([20], columns=3), answer([30])), "different", [11]),
        ((answer([11]), "cpu: no", answer([30])), "incomplete", [11]),
    ],
    ids=range(4),
)
@pytest.mark.parametrize("private", [False, True])
@guarded()
async def test_ties_are_judged_by_prompt(packs, passes, claimed, verdict, checked, private):  # noqa: F811
    def stored(purpose, data):
        return CIPHER.unit(0).encrypt(purpose, data) if private else data

    terms = {"options": OPTIONS, "chosen": () if private else None, "trust": AUDITED}
    output = stored("output", encode_batch(claimed))
    packs.add(output)
    async with bench(packs) as there:
        await there.open(own_job(packs, stored("input", PROMPTS), **terms))
        there.act(Execute(JOB, 0, ()))
        own = await there.next(UnitExecuted)
        there.act(Compare(JOB, 0, ref_to(output), own.digest, (), True))
        assert ((await there.next(Compared)).verdict, passes) == (verdict, checked)


@pytest.mark.parametrize(("item", "verdict"), [(1, "different"), (2, "same")])
@guarded()
async def test_an_audit_is_one_pass_over_one_answer(packs, passes, item, verdict):  # noqa: F811
    claimed = [answer([10]), answer([22]), answer([31])]
    packs.add(output := encode_batch(claimed))
    async with bench(packs) as there:
        await there.open(own_job(packs, PROMPTS, options=OPTIONS))
        there.act(CheckItems(JOB, 0, sha256(output), (item,), False))
        assert (await there.next(ItemsChecked)).verdict == verdict
        assert np.int32(passes).tobytes() == draft_of(claimed[item])


@guarded()
async def test_a_tie_that_the_publisher_fails_to_check_proves_no_fault(packs, passes, monkeypatch):  # noqa: F811
    def fail(*_):
        raise P2pfleetError("no sandbox could be started")

    packs.add(output := encode_batch([answer([11]), answer([20]), answer([30])]))
    async with bench(packs) as there:
        await there.open(own_job(packs, PROMPTS, options=OPTIONS, trust=AUDITED))
        there.act(Execute(JOB, 0, ()))
        own = await there.next(UnitExecuted)
        monkeypatch.setattr("p2pfleet.runtime.executor.drafts.with_draft", fail)
        there.act(Compare(JOB, 0, ref_to(output), own.digest, (), True))
        assert (await there.next(Compared)).verdict == "near"
