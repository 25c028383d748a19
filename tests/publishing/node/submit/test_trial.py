"""The submit pipeline with a real sandbox: fitted limits, batch warnings, row index, retries."""

from __future__ import annotations

import re
import shutil
from functools import partial
from typing import Any

import numpy as np
import pytest
import trio
from onnx import TensorProto, helper

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import JobId, sha256
from p2pfleet.core.model.job import Limits, PrivateTable, UnitTable
from p2pfleet.core.rules.admission import table_fault
from p2pfleet.core.rules.audit import default_ppm
from p2pfleet.core.wire.batches import encode_batch
from p2pfleet.core.wire.tables import decode_table
from p2pfleet.publishing.node.submit import fitting_bench, items
from p2pfleet.publishing.node.submit.estimate import NetworkCapacity, estimate
from p2pfleet.publishing.node.submit.fitting_bench import DEFAULT_NODE, SpareBench
from p2pfleet.publishing.node.submit.limits import MIB
from p2pfleet.publishing.node.submit.model_loading import read_signature
from p2pfleet.publishing.node.submit.packing import read_input
from p2pfleet.publishing.node.submit.prepare import prepare
from p2pfleet.publishing.node.submit.prepared import NodeServices, PreparedJob
from p2pfleet.publishing.node.submit.submission import limits_of
from p2pfleet.publishing.node.submit.trial import Trial
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.tables.inputs.row_index import read_row_index
from tests.sandbox import models
from tests.support.jobs.publisher import ROWS, Publisher, publisher, running

__all__ = ["publisher", "running"]

FLOAT = TensorProto.FLOAT
node = helper.make_node

# Takes 1 MiB of memory for each element of x.
HUNGRY = models.model(
    [
        node("Shape", ["x"], ["n"]),
        node("Concat", ["n", "row"], ["shape"], axis=0),
        node("ConstantOfShape", ["shape"], ["zeros"]),
        node("Slice", ["zeros", "starts", "ends"], ["y"]),
    ],
    [("x", TensorProto.INT64, ["n"])],
    [("y", FLOAT, [1, 1])],
    {"row": [MIB // 4], "starts": [0, 0], "ends": [1, 1]},
)


def needing(memory_mb: int) -> Any:
    return np.ones(memory_mb, np.int64)


def test_memory_is_fitted_to_the_largest_unit(publisher: Publisher) -> None:
    small = publisher.draft(HUNGRY, needing(1))
    assert small.manifest.limits == Limits(512 * MIB, 60_000, 64 * MIB)

    large = publisher.draft(HUNGRY, needing(1), needing(520), needing(2), ringers=1, audit=0.1)
    assert large.manifest.limits.memory_bytes in (768 * MIB, 1024 * MIB, 1536 * MIB)
    assert large.warnings == large.notes == ()


def test_a_given_limit_that_is_too_small_is_answered_with_the_need(publisher: Publisher) -> None:
    said = publisher.refusal(HUNGRY, needing(60), memory_mb=32)
    need = re.search(r"needs about ([\d.]+) MiB of memory; the limit is 32 MiB", said)
    assert need is not None
    assert 60 <= float(need[1]) <= 160
    assert "--memory-mb 512" in said

    later = publisher.draft(HUNGRY, needing(1), needing(60), memory_mb=32)
    assert later.manifest.limits.memory_bytes == 32 * MIB
    (warning,) = later.warnings
    assert warning.startswith("unit 1 (in1) fails in the trial run: it needs about")
    said = publisher.refusal(HUNGRY, needing(1), needing(60), memory_mb=32, strict=True)
    assert "not published: unit 1 (in1)" in said

    said = publisher.refusal(models.doubling(), np.ones(MIB // 2, np.float32), output_mb=1)
    assert "about 2 MiB of output; the limit is 1 MiB. Use --output-mb 64" in said


def test_the_trial_stops_at_what_the_node_and_the_machine_can_give(
    publisher: Publisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fitting_bench, "spare_memory", lambda: 2**40)
    said = publisher.refusal(HUNGRY, needing(3_000))
    assert "more than 2,048 MiB of memory, the most that this node gives" in said
    monkeypatch.setattr(fitting_bench, "spare_memory", lambda: 600 * MIB)
    said = publisher.refusal(HUNGRY, needing(700))
    assert "more than 600 MiB of memory, the most that this machine can spare" in said

    said = publisher.refusal(models.counting_loop(2**37), np.ones(1, np.float32), cpu_s=0.05)
    assert "more than 0.15 s of CPU time; the limit is 0.05 s" in said


def test_integer_inputs_get_a_note_only_if_floats_are_compared_exactly(
    publisher: Publisher,
) -> None:
    assert publisher.draft(HUNGRY, needing(1), audit=0.1).notes == ()
    note = publisher.draft(HUNGRY, needing(1), tolerance=False).notes[-1]
    assert "use --tolerance in place of --exact" in note


def of_rows(*nodes: Any, output: tuple[int, list[Any]] = (FLOAT, ["n", 16])) -> bytes:
    return models.model(list(nodes), [("x", FLOAT, ["n", 16])], [("y", *output)])


CENTRED = of_rows(node("ReduceMean", ["x"], ["mean"], axes=[0]), node("Sub", ["x", "mean"], ["y"]))
QUANTISED = of_rows(
    node("DynamicQuantizeLinear", ["x"], ["q", "scale", "zero"]),
    node("DequantizeLinear", ["q", "scale", "zero"], ["y"]),
)
GRADIENT = of_rows(
    node("Transpose", ["x"], ["t"]), node("MatMul", ["t", "x"], ["y"]), output=(FLOAT, [16, 16])
)


@pytest.mark.parametrize(
    ("model", "split", "warned"),
    [
        (CENTRED, "0:6", True),
        (QUANTISED, "0:6", True),
        (CENTRED, None, False),
        (models.matmul(16), "0:6", False),
        (GRADIENT, "0:16", False),
    ],
    ids=["batch statistics", "dynamic quantisation", "not split", "rounding only", "a gradient"],
)
def test_results_that_depend_on_the_batch_are_warned_of(
    publisher: Publisher, model: bytes, split: str | None, warned: bool
) -> None:
    # Sixteen rows, so that the gradient's shape looks like one entry per row.
    draft = publisher.draft(model, ROWS, split=split)
    assert any("depends on the other rows" in text for text in draft.warnings) is warned


def test_the_row_index_is_kept_with_a_job_and_with_nothing_else(publisher: Publisher) -> None:
    model = models.model([node("Neg", ["x"], ["y"])], [("x", FLOAT, ["n"])], [("y", FLOAT, ["n"])])
    publisher.draft(model, "id,x\n007,1\n008,2\n")
    with pytest.raises(P2pfleetError):
        publisher.submit(model, "id,x\n007,1\n", budget=1, strict=True)
    assert list((publisher.data_dir / "submitted").iterdir()) == []

    def ids(job: JobId) -> list[str]:
        (rows,) = read_row_index(publisher.index(job))
        return list(rows.columns["id"].to_pylist())

    job = publisher.submit(model, "id,x\n007,1\n008,2\n")
    assert (ids(job), publisher.indexed_when_published) == (["007", "008"], [True])
    assert publisher.submit(model, "id,x\na,1\nb,2\n", resume=True) == job
    assert ids(job) == ["a", "b"]

    given = shutil.copy(publisher.index(job), publisher.files / "rows.arrow")
    other = publisher.submit(model, np.ones(2, np.float32), rows=str(given))
    assert ids(other) == ["a", "b"]
    assert publisher.index(other).stat().st_mode & 0o077 == 0
    assert len(list((publisher.data_dir / "submitted").iterdir())) == 4


@pytest.mark.parametrize("private", [False, True])
def test_a_retry_needs_none_of_the_original_files(publisher: Publisher, private: bool) -> None:
    job = publisher.submit(models.matmul(16), ROWS, split="0:4", private=private)
    shutil.rmtree(publisher.files)
    for units in ([1, 3], [1]):
        manifest, note = publisher.drafts[-1].manifest, publisher.drafts.append
        job = publisher.retry(job, manifest, units, {}, note)
    first, _, last = publisher.drafts
    assert last.table is not None
    assert (tuple(last.names), last.manifest.model) == (("in0[12:16]",), first.manifest.model)
    stored = read_input(publisher.packs, last.table, 0)
    if private:
        salt = last.manifest.salt
        stored = JobCipher(sha256(salt), salt).unit(0).decrypt("input", stored)
    assert stored == models.bundle(x=ROWS[12:])


# ---- batches ---------------------------------------------------------------------------------


def inputs_of(publisher: Publisher, draft: PreparedJob) -> list[list[bytes]]:
    salt = draft.manifest.salt
    lock = JobCipher(sha256(salt), salt) if isinstance(draft.table, PrivateTable) else None
    assert table_fault(draft.table, draft.manifest) is None
    return [
        items.stored_items(publisher.packs, draft.table, unit, draft.options.batch > 0, lock)
        for unit in range(draft.manifest.units)
    ]


@pytest.mark.parametrize("private", [False, True])
def test_a_batched_job_counts_items_and_retries_single_ones(publisher, private):
    job = publisher.submit(
        models.matmul(16), ROWS, split="0", batch=5, budget=52, ringers=16, private=private
    )
    (draft,) = publisher.drafts
    bundles = [models.bundle(x=row[None]) for row in ROWS]
    assert inputs_of(publisher, draft) == [bundles[at : at + 5] for at in range(0, 16, 5)]
    assert (draft.options.items, draft.manifest.effort.budget, len(draft.ringers)) == (16, 10, 4)
    assert [draft.terms()[name] for name in ("batch", "budget", "ringers")] == [5, 50, 16]
    assert draft.manifest.trust.audit_ppm == default_ppm(16) != default_ppm(4000)
    assert publisher.submitter.unit_names(job)[15] == "in0[15:16]"

    shutil.rmtree(publisher.files)
    note = publisher.drafts.append
    publisher.retry(job, draft.manifest, [1, 4, 15], {}, note)
    again = publisher.drafts[-1]
    assert inputs_of(publisher, again) == [[bundles[1]], [bundles[4]], [bundles[15]]]
    assert list(again.names) == ["in0[1:2]", "in0[4:5]", "in0[15:16]"]


def test_the_default_audit_rate_and_the_estimate_count_items(publisher):
    draft = publisher.draft(models.doubling(), np.ones(5000, np.float32), split="0", batch=500)
    assert (draft.manifest.units, draft.terms()["audit"]) == (10, 1 / 16)
    network = NetworkCapacity(slots=(1, 1), publishers=0, checks=None, cpu_w=10.0, told=True)
    found = estimate(draft.manifest, draft.first, network, draft.options)
    assert (found["units"], found["executions"]) == (5000, 10_000)


def test_a_ringer_is_a_batch_of_outputs_and_a_failing_item_is_named(publisher):
    pick = models.model(
        [node("Gather", ["table", "x"], ["y"])],
        [("x", TensorProto.INT64, ["n"])],
        [("y", FLOAT, ["n"])],
        {"table": np.arange(10, dtype=np.float32)},
    )
    draft = publisher.draft(pick, np.array([1, 2, 3, 99, 5, 6]), split="0", batch=2, ringers=6)
    assert [ringer.unit for ringer in draft.ringers] == [0, 2]
    expected = encode_batch(models.bundle(y=np.array([one], np.float32)) for one in (5, 6))
    assert draft.ringers[1].digest == sha256(expected)
    assert "unit 3 (in0[3:4]) cannot be run" in draft.warnings[-1]


@pytest.mark.parametrize("private", [False, True])
def test_large_items_after_the_first_ones_make_batches_smaller(publisher, monkeypatch, private):
    monkeypatch.setattr(items, "AHEAD_ITEMS", 8)
    for module in ("publishing.node.submit.items", "core.rules.terms"):
        monkeypatch.setattr(f"p2pfleet.{module}.MAX_BATCH_BYTES", 8_200)
    given = [np.full(1 if number < 10 else 1000, number, np.float32) for number in range(19)]
    draft = publisher.draft(models.doubling(), *given, batch=8, private=private)
    bundles = [models.bundle(x=array) for array in given]
    assert inputs_of(publisher, draft) == [bundles[at : at + 2] for at in range(0, 19, 2)]
    assert any("2 units instead of 8" in note for note in draft.notes)


def test_a_long_job_is_cut_by_its_whole_size_and_gets_a_fitting_lease(publisher, monkeypatch):
    begin, packed = Trial.begin, []

    async def slow(self, samples):
        await begin(self, samples)
        self.slowest_us = 4_000_000

    def pack(source, size, *rest):
        packed.append(size)
        return items.pack_items(source, size, *rest)

    monkeypatch.setattr(items, "AHEAD_ITEMS", 8)
    monkeypatch.setattr(Trial, "begin", slow)
    monkeypatch.setattr("p2pfleet.publishing.node.submit.prepare.pack_items", pack)
    rows = np.zeros(3_000 * 500, np.float32)
    terms = publisher.draft(models.doubling(), rows, split="0:500").terms()
    assert packed == [2], "the size is known before all items are read"
    assert (terms["batch"], terms["lease_s"], terms["window_s"]) == (2, 48, 8)


def test_resuming_packs_nothing_again(publisher):
    job = publisher.submit(models.matmul(16), ROWS, split="0", batch=5, private=True)
    used = publisher.packs.used_bytes
    again = publisher.submit(models.matmul(16), ROWS, split="0", batch=5, private=True, resume=True)
    assert (again, publisher.packs.used_bytes) == (job, used)


class Counting:
    """A sandbox that records the options of each load."""

    def __init__(self, sandbox):
        self.report, self._sandbox, self.full = sandbox.report, sandbox, []
        self.sharing, self.most_threads = sandbox.sharing, sandbox.most_threads

    async def load(self, model, limits, options):
        self.full.append(options.full_optimization)
        return await self._sandbox.load(model, limits, options)


def test_options_are_used_where_the_comparison_allows(running, tmp_path):
    sandbox = Counting(running[0])
    publisher = Publisher(tmp_path, sandbox, running[1], DEFAULT_NODE)
    ranks = models.model(
        [node("ArgMax", ["x"], ["y"])], [("x", FLOAT, ["n"])], [("y", TensorProto.INT64, [1])]
    )
    quantised = models.model(
        [node("QuantizeLinear", ["x", "s"], ["q"]), node("DequantizeLinear", ["q", "s"], ["y"])],
        [("x", FLOAT, ["n"])],
        [("y", FLOAT, ["n"])],
        {"s": np.array(0.1, np.float32)},
    )

    def options(model, **terms):
        draft = publisher.draft(model, np.ones(320, np.float32), split="0", **terms)
        assert draft.options.full_optimization == sandbox.full[-1], "as in the trial"
        old = type(decode_table(publisher.packs.read(draft.manifest.table))) is UnitTable
        return draft.options.batch > 1, draft.options.full_optimization, old

    assert options(models.doubling()) == (True, True, False)
    assert options(models.doubling(), batch=1) == (False, True, False)
    assert options(models.doubling(), tolerance=False) == (True, False, False)
    assert options(ranks) == options(quantised) == (True, False, False)


def test_the_trial_takes_over_the_child_that_gave_the_signature(running, tmp_path):
    sandbox = Counting(running[0])
    publisher = Publisher(tmp_path, sandbox, running[1], DEFAULT_NODE)

    async def loads(model, **terms):
        sandbox.full.clear()
        async with trio.open_nursery() as nursery:
            spare = SpareBench(nursery)
            first = publisher.request(models.doubling())
            await read_signature(first.model, limits_of(first.limits), sandbox, spare=spare)
            services = NodeServices(publisher.packs, sandbox, sha256, spare)
            publisher.submitter.prepare = partial(prepare, services)
            await publisher.submitter.draft(publisher.request(model, ROWS[0], **terms))
        return len(sandbox.full)

    assert publisher.run(loads, models.doubling()) == 1
    assert publisher.run(loads, models.doubling(shape=[16])) == 2
    assert publisher.run(partial(loads, tolerance=False), models.doubling()) == 2
    assert publisher.run(partial(loads, memory_mb=512), models.doubling()) == 2
