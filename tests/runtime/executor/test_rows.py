"""Checks of single rows and of their number. The fake model returns its input, called `y`."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from p2pfleet.core.effects import CheckItems
from p2pfleet.core.events import ItemsChecked
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.core.wire.generation import prompt_bundle
from p2pfleet.ports.sandbox import DeclaredOutput, Execution, ExecutionFault
from p2pfleet.runtime.executor.rows import cut_rows
from tests.runtime.fake_sandbox import FakeChild
from tests.runtime.workbench import JOB, bench
from tests.sandbox.guarded import guarded
from tests.sandbox.models import bundle
from tests.support.runtime.screening import answer, own_job

Y = np.arange(12, dtype=np.float32).reshape(6, 2)
LAYOUT = RowLayout((6,), (6,), 0, ("y",), (("y", (None, 2)),), step=1, task=True)


@pytest.fixture(autouse=True)
def free_axes(monkeypatch):
    declared = (DeclaredOutput("y", "float32", (None, None)),)
    monkeypatch.setattr("p2pfleet.runtime.executor.outputs.Outputs.declared", lambda *_: declared)


def runs(monkeypatch, compute=lambda inputs: inputs):
    """Replace the model; return the list of its inputs."""
    seen = []

    async def execute_some(self, bundles):
        seen.extend(bundles)
        return [Execution(compute(one), 1, 1) for one in bundles]

    monkeypatch.setattr(FakeChild, "execute_some", execute_some)
    return seen


async def check(packs, claimed, rows=(), layout=LAYOUT, job=None):
    async with bench(packs) as there:
        await there.open(job or own_job(packs, bundle(y=Y)))
        packs.add(claimed)
        there.act(CheckItems(JOB, 0, sha256(claimed), rows, not rows, (), layout))
        return (await there.next(ItemsChecked)).verdict


def test_a_row_may_be_several_entries_of_the_inputs_and_need_its_neighbours():
    layout = RowLayout(axis=1, inputs=("x",), outputs=(("y", (1, None)),), step=2)
    x, y, other = np.int32([range(12)]), np.int32([range(4)]), np.int32([7])
    found = cut_rows(layout, 4, [3], bundle(x=x, other=other), bundle(y=y))
    assert found == (bundle(x=x[:, 6:], other=other), bundle(y=y[:, 2:]))


@guarded()
async def test_only_the_drawn_rows_are_executed(packs, monkeypatch):
    seen = runs(monkeypatch)
    assert await check(packs, bundle(y=Y), (1, 4)) == "same"
    assert seen == [bundle(y=Y[[1, 4]])]


@pytest.mark.parametrize(("row", "verdict"), [(4, "different"), (3, "same")])
@guarded()
async def test_a_drawn_row_that_is_wrong_refutes_its_unit(packs, row, verdict):
    wrong = Y.copy()
    wrong[4] = 77
    assert await check(packs, bundle(y=wrong), (row,)) == verdict


@guarded()
async def test_a_row_that_differs_only_when_it_runs_alone_blames_nobody(packs, monkeypatch):
    whole = bundle(y=Y)
    seen = runs(monkeypatch, lambda inputs: whole if inputs == whole else bundle(y=Y[:1] + 50))
    assert await check(packs, whole, (2,)) == "same"
    assert seen == [bundle(y=Y[2:3]), whole]


@guarded()
async def test_dependent_rows_are_executed_together(packs, monkeypatch):
    seen = runs(monkeypatch)
    assert await check(packs, bundle(y=Y), (2,), replace(LAYOUT, step=0)) == "same"
    assert seen == [bundle(y=Y)]


MISSHAPEN = {"one row": Y[:1], "no row": Y[:0], "a row more": Y[[*range(6), 0]], "narrow": Y[:, :1]}


@pytest.mark.parametrize("claimed", [*MISSHAPEN.values(), Y.ravel()], ids=[*MISSHAPEN, "flat"])
@guarded()
async def test_screening_finds_an_output_without_its_rows(packs, claimed):
    assert await check(packs, bundle(y=claimed)) == "malformed"


@guarded()
async def test_the_right_shape_costs_no_execution(packs, monkeypatch):
    seen = runs(monkeypatch)
    assert (await check(packs, bundle(y=Y + 1)), seen) == ("same", [])


@guarded()
async def test_a_wrong_shape_does_not_pass_because_this_machine_cannot_execute(packs, monkeypatch):
    def crash(inputs):
        raise ExecutionFault("crash", "it died")

    runs(monkeypatch, crash)
    assert await check(packs, bundle(y=Y[:1])) == "incomplete"


@guarded()
async def test_a_short_output_of_map_is_refuted_unless_the_model_gives_it(packs, monkeypatch):
    layout, short = replace(LAYOUT, counts=(), task=False), bundle(y=Y[:1])
    assert await check(packs, short, layout=layout) == "different"
    runs(monkeypatch, lambda inputs: short)
    assert await check(packs, short, layout=layout) == "same"


@pytest.mark.parametrize(("token", "verdict"), [(99, "same"), (100, "different"), (500, "same")])
@guarded()
async def test_a_token_that_the_tokenizer_lacks_is_executed(packs, monkeypatch, token, verdict):
    runs(monkeypatch, lambda inputs: answer([5, 6]))
    decoding = Decoding(3, end_tokens=(500,))
    job = own_job(packs, prompt_bundle([1], 3), options=RunOptions(decoding=decoding))
    layout = RowLayout((1,), task=True, vocabulary=100)
    assert await check(packs, answer([5, token]), layout=layout, job=job) == verdict
