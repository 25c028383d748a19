"""From a request to a manifest: its terms, its ringers, its work, and what is kept of it."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest
import trio
from onnx import TensorProto, helper

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core import events as ev
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.comparison import OutputTolerance, Tolerance
from p2pfleet.core.model.ids import Cid, NetworkId, PeerId, cid_from_sha256, peer_text, sha256
from p2pfleet.core.model.job import (
    Confidence,
    Effort,
    Exact,
    FixedQuorum,
    PrivateTable,
    UnitInput,
    UnitTable,
)
from p2pfleet.core.rules.admission import ringers_hash
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import RINGERS_MAX, OpenRingers
from p2pfleet.core.wire.tensors import decode_bundle, digest_of
from p2pfleet.ports.sandbox import Execution, ExecutionFault, ModelSignature, SandboxJob, TensorSpec
from p2pfleet.publishing.node.submit import ringers as ringing
from p2pfleet.publishing.node.submit.fingerprint import SameJob
from p2pfleet.publishing.node.submit.packing import read_input
from p2pfleet.publishing.node.submit.prepare import prepare
from p2pfleet.publishing.node.submit.prepared import NodeServices, PreparedJob, PublisherContext
from p2pfleet.publishing.node.submit.ringers import Bench, Ringers, compute, how_many
from p2pfleet.publishing.node.submit.submission import (
    audit_ppm,
    comparison_of,
    limits_of,
    shortage,
    stop_of,
    window_ms,
)
from p2pfleet.publishing.node.submit.submitter import Submitter
from p2pfleet.publishing.records.keywords import request_from
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.stored_terms import noted
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.runtime.executor.inputs import packs_known
from p2pfleet.sandbox import SandboxConfig, open_sandbox
from tests.e2e.local import affine_model, inputs
from tests.sandbox import models
from tests.sandbox.guarded import guarded
from tests.sandbox.models import bundle
from tests.support.requests import flat_request
from tests.support.waiting import until

CONFIG = SandboxConfig(idle=False, nice=0)
F32 = np.float32


def request(**terms: Any) -> SubmitRequest:
    return flat_request("model.onnx", ("x.npz",), "job", **terms)


def refused(call: Callable[[], Any]) -> str:
    with pytest.raises(P2pfleetError) as caught:
        call()
    assert caught.value.code is ExitCode.USAGE
    assert caught.value.advice
    return caught.value.message


# ---- when a unit is decided ------------------------------------------------------------------


def test_without_a_word_two_have_to_agree() -> None:
    assert stop_of(request().checking) == FixedQuorum(2, 7)
    assert stop_of(request(quorum=3).checking) == FixedQuorum(3, 9)
    assert stop_of(request(quorum=32).checking) == FixedQuorum(32, 64)
    assert stop_of(request(quorum=3, replicas_max=3).checking) == FixedQuorum(3, 3)
    assert [audit_ppm(request(), units) for units in (200, 20_000)] == [1_000_000, 15_151]


def test_a_confidence_becomes_an_accepted_error_in_billionths() -> None:
    for theta, error_ppb in (
        (0.999, 1_000_000), (0.9999, 100_000), (0.5, 500_000_000), (0.999999999, 1),
        (0.9, 100_000_000), (0.99, 10_000_000), (0.7, 300_000_000),
    ):  # fmt: skip
        stop = stop_of(request(confidence=theta).checking)
        assert isinstance(stop, Confidence)
        assert (stop.error_ppb, stop.faulty_ppm) == (error_ppb, 100_000)
    stop = stop_of(request(confidence=0.9999999985, assume_faulty=0.05).checking)
    assert isinstance(stop, Confidence)
    assert (stop.error_ppb, stop.faulty_ppm) == (1, 50_000), "never less sure than asked"
    assert audit_ppm(request(confidence=0.99), 3_000) == 100_000
    assert audit_ppm(request(confidence=0.99, audit=0.0)) == 0
    assert audit_ppm(request(audit=0.25)) == 250_000


def test_a_confident_job_has_room_for_the_votes_of_strangers() -> None:
    # Nine to one each: 4 strangers make 6561 to 1, where 1999 to 1 and 999 to 1 are asked.
    assert stop_of(request(confidence=0.999).checking) == Confidence(1_000_000, 100_000, 11)
    assert shortage(stop_of(request(confidence=0.999).checking)) == ""
    assert shortage(stop_of(request(confidence=0.999, replicas_max=4).checking)) == ""
    assert "need 4 votes" in shortage(stop_of(request(confidence=0.999, replicas_max=3).checking))
    # As many faulty as not: nothing but records helps.
    stop = stop_of(request(confidence=0.999, assume_faulty=0.5).checking)
    assert isinstance(stop, Confidence)
    assert stop.replicas_max == 64
    assert "more than 64 votes" in shortage(stop)


@pytest.mark.parametrize(
    ("terms", "word"),
    [
        ({"quorum": 2, "confidence": 0.9}, "cannot be combined"),
        ({"assume_faulty": 0.1}, "requires --confidence"),
        ({"confidence": 1.0}, "--confidence 1.0 is out"),
        ({"confidence": 0.49}, "--confidence 0.49 is out"),
        ({"confidence": math.nan}, "--confidence nan is out"),
        ({"confidence": 0.9999999999}, "too high"),
        ({"confidence": 0.9, "assume_faulty": 0.0}, "out of range"),
        ({"confidence": 0.9, "assume_faulty": 0.51}, "out of range"),
        ({"confidence": 0.9, "replicas_max": 65}, "out of range"),
        ({"confidence": 0.9, "replicas_max": 0}, "out of range"),
        ({"quorum": 33}, "out of range"),
        ({"quorum": 3, "replicas_max": 2}, "quorum of 3"),
    ],
)
def test_terms_that_cannot_be_met_are_refused(terms: dict[str, Any], word: str) -> None:
    assert word in refused(lambda: stop_of(request(**terms).checking))


def test_other_numbers_have_bounds_as_well() -> None:
    assert "cpu" in refused(lambda: limits_of(request(cpu_s=math.inf).limits))
    assert "out of range" in refused(lambda: audit_ppm(request(audit=1.5)))
    assert "out of range" in refused(lambda: audit_ppm(request(audit=math.nan)))
    assert window_ms(request().schedule) == 5_000
    assert window_ms(request(window_s=0.1).schedule) == 100
    assert window_ms(request(window_s=3600).schedule) == 3_600_000
    for wrong in (0.0999, 3600.1, -1.0, math.nan, math.inf):
        assert "window" in refused(lambda wrong=wrong: window_ms(request(window_s=wrong).schedule))
    assert "--ringers 129" in refused(lambda: request(ringers=129))
    assert "--ringers -1" in refused(lambda: request(ringers=-1))


# ---- how answers are compared ----------------------------------------------------------------

SIGNATURE = ModelSignature(
    (),
    (
        TensorSpec("y", "float32", (2,)), TensorSpec("d", "float64", (2,)),
        TensorSpec("i", "int64", (2,)),
    ),
)  # fmt: skip
OUTPUTS = bundle(
    y=F32([0.1, 0.2]), d=np.array([0.1, 0.2], F32).astype(np.float64), i=np.array([1, 2])
)
SINGLE = OutputTolerance("d", 10_000_000, 100_000)


def test_floats_are_compared_within_a_tolerance_unless_exact_is_asked_for() -> None:
    assert comparison_of(request().checking, OUTPUTS, SIGNATURE) == (Tolerance((SINGLE,)), ())
    assert comparison_of(request(tolerance=False).checking, OUTPUTS, SIGNATURE) == (Exact(), ())


@pytest.mark.parametrize("tolerance", [None, True, False])
def test_a_model_without_floating_outputs_is_exact_without_a_warning(tolerance: Any) -> None:
    whole = ModelSignature((), (TensorSpec("i", "int64", (2,)),))
    asked = request(tolerance=tolerance, strict=True)
    assert comparison_of(asked.checking, bundle(i=np.array([1])), whole) == (Exact(), ())


@pytest.mark.parametrize(
    ("terms", "exact"),
    [
        ({}, False), ({"exact": False}, False), ({"tolerance": True}, False),
        ({"tolerance": {"y": (0, 1e-3)}}, False), ({"exact": True}, True),
        ({"tolerance": False}, True), ({"exact": True, "tolerance": False}, True),
    ],
)  # fmt: skip
def test_python_terms_choose_the_comparison(terms: dict[str, Any], exact: bool) -> None:
    assert SubmitRequest.from_flat(request_from(terms).params()).checking.exact is exact


def test_a_tolerance_is_suggested_by_the_first_result_and_settable_by_output() -> None:
    assert comparison_of(request(tolerance=True).checking, OUTPUTS, SIGNATURE) == (
        Tolerance((SINGLE,)),
        (),
    )
    own = OutputTolerance("y", 1, 2)
    found, _ = comparison_of(request(tolerances=(own,)).checking, OUTPUTS, SIGNATURE)
    assert found == Tolerance((SINGLE, own)), "in the order of their names"
    mine = OutputTolerance("d", 0, 0)
    found, _ = comparison_of(
        request(tolerance=True, tolerances=(mine,)).checking, OUTPUTS, SIGNATURE
    )
    assert found == Tolerance((mine,))


def test_a_tolerance_that_sets_nothing_is_warned_of_or_refused() -> None:
    vain = (OutputTolerance("i", 1, 1), OutputTolerance("zz", 1, 1))
    _, warnings = comparison_of(request(tolerances=vain).checking, OUTPUTS, SIGNATURE)
    assert len(warnings) == 2
    assert "'i' has no effect: it is int64" in warnings[0]
    assert "'zz' has no effect: there is no such output" in warnings[1]
    strict = request(tolerances=vain, strict=True)
    assert "'i'" in refused(lambda: comparison_of(strict.checking, OUTPUTS, SIGNATURE))


# ---- ringers ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("units", "asked", "unit_ms", "count"),
    [
        (1, None, 1, 1), (49, None, 1, 1), (51, None, 1, 2), (1000, None, 1, 20),
        (10**6, None, 1, 128), (1000, None, 3_000, 10), (1000, None, 30_000, 1),
        (1000, None, 30_001, 0), (1000, None, 0, 20), (5, 7, 1, 5), (1000, 7, 10**6, 7),
        (1000, 0, 1, 0),
    ],
)  # fmt: skip
def test_ringers_are_few_and_what_half_a_minute_computes(
    units: int, asked: int | None, unit_ms: int, count: int
) -> None:
    assert how_many(units, asked, unit_ms) == count


class Child:
    """Doubles the first byte; ``faults`` are raised for inputs that begin with their key."""

    signature = ModelSignature((), ())

    def __init__(self, faults: dict[int, str], wall_ms: int = 1) -> None:
        self._faults = faults
        self._wall_ms = wall_ms
        self.dead = False

    async def execute(self, inputs: bytes) -> Execution:
        await trio.lowlevel.checkpoint()
        if self.dead:
            raise ExecutionFault("killed", "it has ended")
        fault = self._faults.get(inputs[0])
        if fault is not None:
            self.dead = fault not in ("input", "output")
            raise ExecutionFault(fault, f"it is {fault}")
        return Execution(answer(inputs), self._wall_ms, self._wall_ms)

    def kill(self) -> None:
        self.dead = True


def answer(inputs: bytes) -> bytes:
    return bytes([inputs[0]]) * 2


class Workbench:
    """Packs with so many units of one byte and more, and a bench whose children are counted."""

    def __init__(self, folder: Path, units: int, wall_ms: int = 1, **faults: str) -> None:
        self.packs = FilePacks(folder / "packs", 2**30, 0)
        self.members = [bytes([number]) * (number + 1) for number in range(units)]
        cids, table = [], []
        for pack in range(0, units, 7):
            offset = 0
            for member in self.members[pack : pack + 7]:
                digest = cast("Any", sha256(member))
                table.append(UnitInput(len(cids), offset, len(member), digest))
                offset += len(member)
            cids.append(self.packs.add(b"".join(self.members[pack : pack + 7])))
        self.packs.pin(b"test", cids)
        self.table = UnitTable(tuple(cids), tuple(table))
        self._faults = {int(unit[1:]): kind for unit, kind in faults.items()}
        self._wall_ms = wall_ms
        self.children: list[Child] = []
        self.bench = Bench(self._child(), self._load)

    def _child(self) -> SandboxJob:
        self.children.append(Child(self._faults, self._wall_ms))
        return cast("SandboxJob", self.children[-1])

    async def _load(self) -> SandboxJob:
        await trio.lowlevel.checkpoint()
        return self._child()

    async def compute(self, count: int, patience_ms: int | None = None) -> Ringers:
        return await compute(self.bench, self.packs, self.table, count, patience_ms, self.packs.add)


@guarded(60)
async def test_ringers_are_drawn_anew_from_all_units_and_hidden_by_a_hash(tmp_path: Path) -> None:
    bench = Workbench(tmp_path, 40)
    one, two = await bench.compute(12), await bench.compute(12)

    for found in (one, two):
        units = [ringer.unit for ringer in found.ringers]
        assert len(units) == 12
        assert units == sorted(set(units))
        assert [ringer.digest for ringer in found.ringers] == [
            digest_of(answer(bench.members[unit])) for unit in units
        ]
        assert found.hash == ringers_hash(OpenRingers(found.secret, found.ringers))
        assert len(found.secret) == 32
    assert one.ringers != two.ringers, "one in five thousand million is the chance"
    assert one.secret != two.secret
    drawn = {ringer.unit for _ in range(60) for ringer in (await bench.compute(12)).ringers}
    assert drawn == set(range(40)), "no unit is left out for ever"
    assert len(bench.children) == 1
    assert Ringers().hash is None


@guarded(60)
async def test_ringers_stop_when_their_time_is_up(tmp_path: Path) -> None:
    bench = Workbench(tmp_path, 40, wall_ms=1_000)
    found = await bench.compute(40, patience_ms=5_000)
    assert len(found.ringers) == 5
    assert found.wall_ms == 5_000
    assert [ringer.unit for ringer in found.ringers] != list(range(5))
    assert len((await bench.compute(40)).ringers) == 40


@guarded(60)
async def test_a_unit_that_cannot_be_run_is_left_out_and_the_child_replaced(tmp_path: Path) -> None:
    bench = Workbench(tmp_path, 6, u2="memory", u4="output")
    found = await bench.compute(6)
    assert [ringer.unit for ringer in found.ringers] == [0, 1, 3, 5]
    assert sorted(found.faults) == [(2, "it is memory"), (4, "it is output")]
    assert len(bench.children) <= 2, "one for each that died, if anything came after it"

    bench = Workbench(tmp_path / "all", 20, **{f"u{unit}": "cpu" for unit in range(20)})
    found = await bench.compute(20)
    assert (found.ringers, found.hash, len(found.faults)) == ((), None, 3)
    assert len(bench.children) == 3


@guarded(60)
async def test_a_sandbox_that_is_closed_ends_it(tmp_path: Path) -> None:
    bench = Workbench(tmp_path, 6)

    async def closed() -> SandboxJob:
        await trio.lowlevel.checkpoint()
        raise ExecutionFault("killed", "the sandbox is closed")

    bench.bench = Bench(bench.bench.child, closed)
    bench.bench.kill()
    with pytest.raises(ExecutionFault, match="closed"):
        await bench.compute(3)


@guarded(60)
async def test_a_pack_that_cannot_be_read_back_ends_it(tmp_path: Path) -> None:
    for name, size in (("changed", 21), ("cut", 5)):
        bench = Workbench(tmp_path / name, 6)
        located = bench.packs.locate(Cid(bench.table.packs[0]))
        assert located is not None
        located[0].chmod(0o600)
        located[0].write_bytes(b"x" * size)
        with pytest.raises(P2pfleetError, match="read back") as caught:
            await bench.compute(3)
        assert caught.value.code is ExitCode.DAMAGED


# ---- the whole of it -------------------------------------------------------------------------


def save(folder: Path, model: bytes, given: dict[str, Any]) -> None:
    folder.mkdir(exist_ok=True)
    (folder / "model.onnx").write_bytes(model)
    np.savez(folder / "first.npz", **given)


async def prepared(
    folder: Path, model: bytes, given: dict[str, Any], crowd: int = 5, snapshot: Any = None,
    unfinished: Any = (), **terms: Any,
) -> PreparedJob:  # fmt: skip
    save(folder, model, given)
    asked = flat_request(
        str(folder / "model.onnx"), (str(folder / "first.npz"),), "job", split="0", **terms
    )
    async with open_sandbox(CONFIG) as sandbox:
        draft = await prepare(
            NodeServices(FilePacks(folder / "packs", 2**30, 0), sandbox, lambda salt: salt + salt),
            asked,
            PublisherContext(
                NetworkId(bytes(32)), PeerId(bytes(32)), 1_800_000_000_000, lambda: crowd, snapshot
            ),
            pin=lambda _: None,
            unfinished=dict(unfinished),
        )
        with trio.fail_after(10):
            await until(lambda: not sandbox.children)
    return draft


ROWS = np.random.default_rng(4).standard_normal((60, 16)).astype(F32)


@guarded(60)
async def test_only_a_job_with_the_same_comparison_is_resumed(tmp_path: Path) -> None:
    job = (models.matmul(16), {"x": ROWS[:2]})
    exact = await prepared(tmp_path / "exact", *job, tolerance=False)
    default = await prepared(tmp_path / "default", *job, unfinished={exact.fingerprint: b"new"})
    assert (exact.manifest.comparison, default.manifest.comparison) == (Exact(), Tolerance())
    with pytest.RaisesGroup(SameJob, allow_unwrapped=True, flatten_subgroups=True):
        await prepared(tmp_path / "again", *job, unfinished={default.fingerprint: b"old"})


@guarded(60)
async def test_a_small_first_unit_does_not_shrink_the_estimate_of_the_results(
    tmp_path: Path,
) -> None:
    model = affine_model(tmp_path / "model.onnx")
    files = [*inputs(tmp_path / "a", 1, rows=1), *inputs(tmp_path / "b", 9, rows=1_000)]
    async with open_sandbox(CONFIG) as sandbox:
        draft = await prepare(
            NodeServices(FilePacks(tmp_path / "packs", 2**30, 0), sandbox, lambda salt: salt * 2),
            flat_request(str(model), tuple(map(str, files)), "job"),
            PublisherContext(NetworkId(bytes(32)), PeerId(bytes(32)), 1, lambda: 5, None),
            pin=lambda _: None,
            unfinished={},
        )
    results_bytes = draft.unit_output_bytes * draft.manifest.units
    assert results_bytes == pytest.approx(9_001 * 16 * 4, rel=0.01)


@guarded(60)
async def test_a_confident_job_says_all_that_it_asks_for(tmp_path: Path) -> None:
    draft = await prepared(
        tmp_path, models.matmul(16), {"x": ROWS}, confidence=0.999, tolerance=True, crowd=9,
        snapshot=bytes(range(32)), model_class="faces", window_s=1.25,
    )  # fmt: skip
    manifest, trust = draft.manifest, draft.manifest.trust

    assert manifest.stop == Confidence(1_000_000, 100_000, 11)
    assert manifest.comparison == Tolerance()
    assert manifest.work == 2 * 16 * 16 + 16, "a product and a softmax, of one row"
    assert (trust.model_class, trust.crowd, trust.audit_ppm) == ("faces", 9, 1_000_000)
    assert trust.snapshot == bytes(range(32))
    assert trust.window_ms == 1_250
    assert len(draft.ringers) == 2, "2 % of 60"
    assert trust.ringers == ringers_hash(OpenRingers(draft.ringers_secret, draft.ringers))
    (note,) = draft.notes
    assert (draft.warnings, "executes every unit itself" in note) == ((), True)
    terms = draft.terms()
    assert terms.pop("expires_ms") >= draft.manifest.issued_ms + 14 * 86_400_000
    assert terms.pop("sizes")["output_bytes"] == len(draft.names) * len(draft.first.outputs)
    assert terms == {
        "stop": "confidence", "confidence": 0.999, "assume_faulty": 0.1, "replicas_max": 11,
        "comparison": "tolerance", "tolerances": {}, "audit": 1.0, "ringers": 2,
        "model_class": "faces", "snapshot": bytes(range(32)).hex(), "crowd": 9, "work": 528,
        "numeric_class": None, "max_wrong": None,
        "window_s": 1.25, "private": False, "volunteers": None, "key_delegate": None,
        "priority": "normal", "deadline_ms": None, "budget": None,
        "memory_mb": 512, "cpu_s": 60, "output_mb": 64, "lease_s": 30,
        "batch": 1, "full_optimization": True,
    }  # fmt: skip
    json.dumps(draft.terms())


@guarded(60)
async def test_a_quorum_job_has_audits_but_no_ringers(tmp_path: Path) -> None:
    draft = await prepared(tmp_path, models.matmul(16), {"x": ROWS}, crowd=0, snapshot=bytes(32))
    trust = draft.manifest.trust
    assert (trust.ringers, trust.snapshot, trust.audit_ppm, trust.crowd) == (None, None, 10**6, 1)
    assert (draft.ringers, draft.ringers_secret) == ((), b"")
    assert draft.terms()["stop"] == "quorum"
    assert (draft.terms()["quorum"], draft.terms()["ringers"]) == (2, 0)

    draft = await prepared(
        tmp_path / "more", models.matmul(16), {"x": ROWS}, ringers=60, audit=1.0,
        tolerances=(OutputTolerance("y", 1_000, 2_000),),
    )  # fmt: skip
    assert [ringer.unit for ringer in draft.ringers] == list(range(60))
    assert draft.terms()["tolerances"] == {"y": [1e-9, 2e-6]}
    assert draft.manifest.trust.audit_ppm == 1_000_000
    everything = {ringer.digest for ringer in draft.ringers}
    assert len(everything) == 60


@guarded(60)
async def test_units_get_the_size_that_takes_as_long_as_is_wanted(tmp_path: Path) -> None:
    draft = await prepared(
        tmp_path, models.matmul(16), {"x": ROWS}, unit_seconds=30.0, budget=1, priority="high"
    )
    assert draft.split == "0:60", "all rows there are take less"
    assert draft.manifest.units == 1
    assert "no input is larger" in draft.notes[0]
    assert draft.manifest.effort == Effort(priority=2, budget=1)
    assert "enough for 0 of 1 units" in draft.warnings[-1]
    assert draft.first is not None


@guarded(60)
async def test_of_a_private_job_nothing_is_written_down_but_what_its_keys_open(
    tmp_path: Path,
) -> None:
    one, two = (peer_text(PeerId(bytes([number]) * 32)) for number in (2, 1))
    draft = await prepared(
        tmp_path, models.matmul(16), {"x": ROWS[:8]}, private=True, volunteers=(one, two),
        ringers=8, crowd=900,
    )  # fmt: skip
    table, manifest = draft.table, draft.manifest
    assert isinstance(table, PrivateTable)
    assert table.chosen == (bytes([1]) * 32, bytes([2]) * 32)
    assert (draft.terms()["private"], draft.terms()["volunteers"]) == (True, [two, one])
    assert manifest.shards == 1, "everybody has to be connected with the publisher"
    assert "only this node issues its keys" in draft.notes[0]

    packs = FilePacks(tmp_path / "packs", 2**30, 0)
    lock = JobCipher(manifest.salt + manifest.salt, manifest.salt)
    for number, ringer in enumerate(draft.ringers):
        unit = lock.unit(number)
        given = decode_bundle(unit.decrypt("input", read_input(packs, table, number)), 2**20)
        assert given[0].data == ROWS[number].tobytes()
        answer = unit.decrypt("output", packs.read(cid_from_sha256(ringer.digest)))
        assert decode_bundle(answer, 2**20)[0].name == "y"
    secret = [row.tobytes()[:16] for row in ROWS[:8]]
    kept = [path.read_bytes() for path in (tmp_path / "packs").rglob("*") if path.is_file()]
    assert not any(row in data for row in secret for data in kept)


@pytest.mark.parametrize(
    ("terms", "why"),
    [
        ({"private": True, "shards": 2}, "cannot be split"),
        ({"volunteers": ("x",)}, "only to a private job"),
        ({"private": True, "volunteers": ("x",)}, "not a peer id"),
        ({"private": True, "volunteers": (peer_text(PeerId(bytes(32))),)}, "names only 1"),
    ],
)
@guarded(60)
async def test_a_private_job_that_could_not_be_run_is_refused_before_the_model_is_read(
    tmp_path: Path, terms: dict[str, Any], why: str
) -> None:
    with pytest.raises(P2pfleetError, match=why):
        await prepared(tmp_path, b"no model", {"x": ROWS}, **terms)


@guarded(60)
async def test_a_job_that_strangers_cannot_decide_is_warned_of(tmp_path: Path) -> None:
    few = {"confidence": 0.999, "replicas_max": 3, "tolerance": True}
    job = (models.matmul(16), {"x": ROWS[:2]})
    draft = await prepared(tmp_path, *job, **few)
    (warning,) = draft.warnings
    assert "volunteers without a reputation" in warning
    assert "--replicas-max" in warning
    with pytest.raises(P2pfleetError, match="not published"):
        await prepared(tmp_path, *job, strict=True, **few)
    draft = await prepared(tmp_path, *job, snapshot=bytes(32), **few)
    assert draft.warnings == (), "who has records may well decide it"


@guarded(60)
async def test_a_unit_that_fails_here_is_warned_of(tmp_path: Path) -> None:
    picky = models.model(
        [helper.make_node("Gather", ["w", "x"], ["y"])],
        [("x", TensorProto.INT64, ["n"])],
        [("y", TensorProto.FLOAT, ["n"])],
        {"w": np.ones(3, F32)},
    )
    job = (picky, {"x": np.array([0, 1, 7, 2])})
    draft = await prepared(tmp_path, *job, ringers=4)
    assert [ringer.unit for ringer in draft.ringers] == [0, 1, 3]
    (warning,) = draft.warnings
    assert "unit 2 (first[2:3]) cannot be run" in warning
    with pytest.raises(P2pfleetError, match="not published"):
        await prepared(tmp_path, *job, ringers=4, strict=True)


@guarded(60)
async def test_long_units_have_no_ringers_unless_they_are_asked_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ringing, "TIME_LIMIT_MS", 0)
    job = (models.matmul(16), {"x": ROWS[:3]})
    draft = await prepared(tmp_path, *job, confidence=0.9, tolerance=True)
    assert draft.ringers == ()
    assert draft.manifest.trust.ringers is None
    assert "no ringers" in draft.notes[-1]
    draft = await prepared(tmp_path, *job, confidence=0.9, tolerance=True, ringers=2)
    assert len(draft.ringers) == 2


@guarded(60)
async def test_a_class_without_a_name_is_refused_before_the_model_is_read(tmp_path: Path) -> None:
    with pytest.raises(P2pfleetError, match="not a valid model class"):
        await prepared(tmp_path, b"no model", {"x": ROWS}, model_class="")


# ---- a node publishes it ---------------------------------------------------------------------


class FakeDriver:
    """Remembers in which order things happened, and whether the note was there by then."""

    def __init__(self, folder: Path) -> None:
        self.happened: list[tuple[str, bool, Any]] = []
        self._folder, self.members_key = folder, PeerId(bytes(32))
        self.node = SimpleNamespace(
            me=PeerId(bytes(32)),
            clock_fault="",
            consent=SimpleNamespace(description=None),
            membership=SimpleNamespace(volunteers=lambda: [b"a", b"b", b"c"]),
            crowd=lambda: 3,
            snapshot_for=lambda name: (
                SimpleNamespace(hash=bytes(31) + b"s") if name == "faces" else None
            ),
            registry=SimpleNamespace(knows=lambda _: True),
        )

    def _noted(self) -> bool:
        return any(self._folder.glob("*.json"))

    async def publish(self, manifest: Any) -> None:
        await trio.lowlevel.checkpoint()
        self.happened.append(("publish", self._noted(), manifest))

    async def submit(self, event: Any) -> None:
        await trio.lowlevel.checkpoint()
        self.happened.append(("submit", self._noted(), event))

    carry_out = submit


@guarded(60)
async def test_ringers_are_noted_before_the_job_is_published_and_told_to_the_core_after(
    tmp_path: Path,
) -> None:
    asked: list[PublisherContext] = []
    draft = await prepared(
        tmp_path / "made", models.matmul(16), {"x": ROWS[:4]}, tolerance=True, ringers=2
    )

    async def prepare_job(request: SubmitRequest, publisher: Any, **_: Any) -> PreparedJob:
        await trio.lowlevel.checkpoint()
        asked.append(publisher)
        return draft

    driver = FakeDriver(tmp_path / "submitted")
    config = SimpleNamespace(
        network=SimpleNamespace(
            id=NetworkId(bytes(32)), parameters=SimpleNamespace(testnet=True, closed=False)
        ),
        data_dir=tmp_path,
        unit_limits=None,
    )
    node = Submitter(
        cast("Any", config),
        cast("Any", driver),
        FilePacks(tmp_path / "packs", 2**30, 0),
        cast("Any", SimpleNamespace(wall_ms=lambda: 1)),
        prepare_job,
    )
    job = await node.submit(request(model_class="faces"))

    assert asked[0].crowd() == 3
    assert asked[0].snapshot == bytes(31) + b"s"
    assert [(what, noted) for what, noted, _ in driver.happened] == [
        ("submit", False), ("publish", True), *[("submit", True)] * 4,
    ]  # fmt: skip
    assert driver.happened[0][2] == ev.OwnMachinesKnown()
    told = [event for _, _, event in driver.happened[2:]]
    assert ev.RingersKnown(job, draft.ringers_secret, draft.ringers) in told
    assert ev.RowsKnown(job, draft.layout, 0) in told
    assert packs_known(job, draft.manifest, draft.table) in told
    assert job == sha256(encode(draft.manifest))
    note = json.loads((tmp_path / "submitted" / f"{job.hex()}.json").read_text())
    assert note["ringers"] == [[one.unit, one.digest.hex()] for one in draft.ringers]
    assert bytes.fromhex(note["ringers_secret"]) == draft.ringers_secret
    asked_again = request(model_class="faces", split="0")  # as the draft was cut
    assert noted(SubmitRequest.from_flat(note["request"])) == noted(asked_again)
    assert len(node.unit_names(job)) == 4

    asked.clear()
    driver.happened.clear()
    draft = await prepared(tmp_path / "plain", models.matmul(16), {"x": ROWS[:4]})
    await node.submit(request())
    assert asked[0].snapshot is None
    assert [what for what, _, _ in driver.happened] == ["submit", "publish", *["submit"] * 3]
    assert isinstance(driver.happened[2][2], ev.InputsKnown)
    assert RINGERS_MAX == 128
