"""Test every real back end, and a toy one, against the claims of its ``Backend`` value.

A tab may not blame a job (``ports/tabs.py``). Where other back ends do, it must refuse instead.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, nullcontext
from typing import Any
from unittest.mock import patch

import msgspec
import numpy as np
import onnxruntime as ort
import psutil
import pytest
import trio
import trio.testing
from onnx import helper

from p2pfleet.adapters.browser import child
from p2pfleet.core.model.job import Exact, Limits
from p2pfleet.core.model.needs import CLASS, CONTRIB_OPS, EVERY_NEED, class_need
from p2pfleet.core.wire.messages import Offer
from p2pfleet.node.tabs.backend import OWN_BROWSER as TAB
from p2pfleet.ports.sandbox import (
    Backend,
    ExecutionFault,
    ModelSignature,
    Sandbox,
    SandboxJob,
    SandboxReport,
    TensorSpec,
)
from p2pfleet.ports.tabs import Unsuited
from p2pfleet.sandbox import SandboxConfig
from p2pfleet.sandbox.inside.model import session_options
from p2pfleet.sandbox.pool import LINUX
from p2pfleet.sandbox.selector import BACKENDS
from p2pfleet.sandbox.unconfined import UNCONFINED, UnconfinedSandbox
from tests.support.sandbox import wait_until_it_computes
from tests.support.waiting import until

from . import models
from .guarded import PATIENCE_S, ended, guarded
from .models import NUMPY_TYPES, arrays, bundle
from .tab_backend import Renderers, TabSandbox, open_tab
from .toy_backend import TOY
from .warm import EAGER, eager, warm_sandbox

pytestmark = pytest.mark.usefixtures("warm_pool")

MB = 2**20
LIMITS = Limits(memory_bytes=256 * MB, cpu_ms=10_000, output_bytes=8 * MB)
ONE = bundle(x=np.ones(1, np.float32))
TWO = bundle(y=np.full(1, 2, np.float32))
ENDLESS = models.counting_loop(None)


IN_ONE_TAB: list[Callable[[Backend], Awaitable[None]]] = []
"""Chromium takes seconds to start, so the last test runs these tests with one tab."""


def each_backend(enforcing: str = "", own_tab: bool = False) -> Callable[..., Any]:
    """Run a test on every back end, or on those that claim to enforce this limit."""
    backends = [
        backend
        for backend in (*BACKENDS, TAB, TOY)
        if not enforcing or {limit.name: limit.held for limit in backend.limits}[enforcing]
    ]

    def decorate(test: Any) -> Any:
        if TAB in backends and not own_tab:
            backends.remove(TAB)
            IN_ONE_TAB.append(test.__wrapped__)
        return pytest.mark.parametrize("backend", backends, ids=lambda one: one.name)(test)

    return decorate


_TABS: list[TabSandbox] = []
_PROBED: list[SandboxReport] = []


@asynccontextmanager
async def opened(backend: Backend, config: SandboxConfig = EAGER) -> AsyncIterator[Sandbox]:
    """Open a back end; those whose self-test takes a second do it only once."""
    if backend is LINUX:
        context = warm_sandbox(config)
    elif backend is UNCONFINED and _PROBED:
        context = aclosing(UnconfinedSandbox(config, *_PROBED))
    elif backend is TAB:
        context = nullcontext(*_TABS) if _TABS else open_tab()
    else:
        context = backend.open(config, None)
    async with context as sandbox:
        if backend is UNCONFINED:
            _PROBED[:] = [sandbox.report]
        with patch.object(child, "WALL_MAX_S", config.max_wall_ms / 1000):  # a tab's own limit
            yield sandbox


async def with_process(sandbox: Sandbox, model: bytes) -> tuple[SandboxJob, Any]:
    """Load a model, and find the process that was started for it."""
    before = psutil.Process().children(recursive=True)
    job = await sandbox.load(model, LIMITS)
    if isinstance(sandbox, TabSandbox):
        return job, Renderers()
    (process,) = set(psutil.Process().children(recursive=True)) - set(before)
    return job, process


async def rests(process: Renderers) -> None:
    """Wait until a tab has stopped computing. Its process lives on."""
    before = -1.0
    while (used := sum(process.cpu_times())) > before + 0.02:
        before = used
        await trio.sleep(0.3)


async def fails(job: SandboxJob, inputs: bytes, pattern: str) -> None:
    with pytest.raises(ExecutionFault, match=pattern):
        await job.execute(inputs)


async def is_over(job: SandboxJob, sandbox: Sandbox) -> None:
    """Check that the job is dead and holds no process."""
    why = "" if isinstance(sandbox, TabSandbox) else ".*ended already"  # a tab names the cause
    await fails(job, ONE, f"^killed: {why}")
    await until(lambda: not getattr(sandbox, "children", 0))


async def still_serves(sandbox: Sandbox) -> None:
    job = await sandbox.load(models.doubling(), LIMITS)
    assert (await job.execute(ONE)).outputs == TWO


# ---- what it states ------------------------------------------------------------------------------


@each_backend(own_tab=True)
@guarded()
async def test_it_opens_with_a_report_and_ends_its_jobs_when_it_closes(backend: Backend) -> None:
    async with open_tab() if backend is TAB else backend.open(EAGER, None) as sandbox:
        report = sandbox.report
        job = await sandbox.load(models.doubling(), LIMITS)
    await is_over(job, sandbox)

    assert report.backend is backend
    assert all((backend.engine, backend.confinement, *(one.detail for one in backend.limits)))
    assert {one.name for one in backend.limits} == {"wall limit", "CPU limit", "memory limit"}
    assert report.capability.grade == "A" or (report.reason and report.advice)
    for setting in (None, True, False):
        accepts = report.accepts(setting)
        msgspec.msgpack.decode(msgspec.msgpack.encode(Offer(LIMITS, accepts, True)), type=Offer)
        assert not backend.refusal(accepts, exact=backend.exact)
        own_class = class_need(report.capability.numeric_class)
        assert (own_class in accepts) == (CLASS in backend.accepts)


@each_backend()
@guarded()
async def test_it_runs_contrib_operators_if_it_accepts_them_and_refuses_needs_it_lacks(
    backend: Backend,
) -> None:
    async with opened(backend) as sandbox:
        for need in EVERY_NEED - backend.accepts:
            assert need.strip() in backend.refusal([need], exact=False)
            if backend is TAB:
                with pytest.raises(Unsuited):
                    await sandbox.admit(models.doubling(), needs=(need,))
        if CONTRIB_OPS in sandbox.report.accepts(None):
            job = await sandbox.load(models.gelu(), LIMITS)
            assert job.signature.needs == (CONTRIB_OPS,)
            assert arrays((await job.execute(ONE)).outputs)["y"] == pytest.approx(0.84134, abs=1e-4)
        else:
            assert CONTRIB_OPS in backend.refusal([CONTRIB_OPS], exact=False)


# ---- results -------------------------------------------------------------------------------------


@each_backend()
@guarded()
async def test_every_dtype_and_a_scalar_come_back_bit_for_bit(backend: Backend) -> None:
    rng = np.random.default_rng(1)
    given = {
        name: np.frombuffer(rng.bytes(1000 * np.dtype(name).itemsize), name) for name in NUMPY_TYPES
    } | {"bool": rng.integers(0, 2, 1000).astype(bool)}
    async with opened(backend) as sandbox:
        job = await sandbox.load(models.identity_of_all_dtypes(), LIMITS)
        done = await job.execute(bundle(**{f"in_{name}": given[name] for name in given}))
        assert done.outputs == bundle(**{f"out_{name}": given[name] for name in given})

        job = await sandbox.load(models.scalar_sum(), LIMITS)
        done = await job.execute(bundle(x=np.arange(5, dtype=np.float32)))
        assert done.outputs == bundle(y=np.float32(10))
        job = await sandbox.load(models.doubling("float32", []), LIMITS)
        assert (await job.execute(bundle(x=np.float32(21)))).outputs == bundle(y=np.float32(42))


@each_backend()
@guarded()
async def test_it_counts_and_computes_units_of_every_size_as_onnxruntime(backend: Backend) -> None:
    model = models.matmul(16)
    session = ort.InferenceSession(model, session_options())
    async with opened(backend) as sandbox:
        job = await sandbox.load(model, LIMITS)
        assert job.signature == ModelSignature(
            (TensorSpec("x", "float32", (None, 16)),), (TensorSpec("y", "float32", (None, 16)),)
        )
        for rows in (3, 1):
            inputs = bundle(x=np.ones((rows, 16), np.float32))
            if backend is TAB:
                with pytest.raises(ExecutionFault, match=r"^unsuited: .*does not count"):
                    await job.count(inputs)
            else:
                assert await job.count(inputs) == 2 * rows * 16 * 16 + rows * 16
        if backend is TAB:
            with pytest.raises(Unsuited, match="floating-point outputs are compared exactly"):
                await sandbox.admit(model, comparison=Exact())
        for rows in (0, 1, 7, 1023, 1024, 1025, 30_000, 3):
            x = np.random.default_rng(rows).standard_normal((rows, 16)).astype(np.float32)
            (y,) = session.run(None, {"x": x})
            done = await job.execute(bundle(x=x))
            # WebAssembly rounds otherwise, which matters for a sum near zero.
            atol = 1e-5 if backend is TAB else 0
            np.testing.assert_allclose(arrays(done.outputs)["y"], y, rtol=1e-5, atol=atol)
            assert done.outputs == bundle(y=y) or not backend.exact or backend is TAB
            assert 0 < done.cpu_us <= done.wall_ms * 1000


@each_backend()
@guarded()
async def test_units_that_share_a_call_give_what_each_gives_alone(backend: Backend) -> None:
    sizes = [3, 3, 0, 5, 40_000, *[1_000] * 40, *[1] * 300]
    values = [np.full(size, number, np.float32) for number, size in enumerate(sizes)]
    inputs, outputs = [bundle(x=x) for x in values], []
    async with opened(backend) as sandbox:
        job = await sandbox.load(models.doubling(), LIMITS)
        while len(outputs) < len(inputs):
            outputs += [each.outputs for each in await job.execute_some(inputs[len(outputs) :])]
        assert outputs == [(await job.execute(each)).outputs for each in inputs]
    assert outputs == [bundle(y=x + x) for x in values]


# ---- faults --------------------------------------------------------------------------------------

WRONG_INPUTS: dict[str, tuple[bytes, str]] = {
    "name": (bundle(z=np.ones((1, 16), np.float32)), "tensor 'z' where"),
    "dtype": (bundle(x=np.ones((1, 16), np.float64)), "input 'x' is given as float64"),
    "rank": (bundle(x=np.ones(16, np.float32)), "input 'x' is given with shape [16]"),
    "axis": (bundle(x=np.ones((1, 15), np.float32)), "takes [any, 16]"),
    "too many": (bundle(x=np.ones((1, 16), np.float32), y=np.ones(1)), "holds 2 tensors"),
    "none": (bundle(), "holds 0 tensors where the model takes 1: 'x'"),
    "garbage": (b"\xc1\xff" * 50, "not a canonical bundle"),
    "empty": (b"", "not a canonical bundle"),
    "truncated": (bundle(x=np.ones((1, 16), np.float32))[:-1], "ends within"),
    "trailing": (bundle(x=np.ones((1, 16), np.float32)) + b"\0", "1 bytes follow"),
    "large garbage": (b"\xff" * 100_000, "not a canonical bundle"),
}


@each_backend()
@guarded()
async def test_a_wrong_input_or_a_large_output_is_named_and_ends_only_a_tabs_job(
    backend: Backend,
) -> None:
    good, large = (bundle(x=np.ones((rows, 16), np.float32)) for rows in (1, 20))
    async with opened(backend) as sandbox:
        job = await sandbox.load(models.matmul(16), Limits(256 * MB, 10_000, 1024))
        before = (await job.execute(good)).outputs
        if backend is TAB:
            await fails(job, large, "^unsuited: ")
            await is_over(job, sandbox)
            job = await sandbox.load(models.matmul(16), LIMITS)
            await fails(job, WRONG_INPUTS["axis"][0], "^unsuited: an input does not fit")
            await is_over(job, sandbox)
            return
        for case, (wrong, sentence) in WRONG_INPUTS.items():
            with pytest.raises(ExecutionFault) as caught:
                await job.execute(wrong)
            assert (case, caught.value.kind) == (case, "input")
            assert sentence in caught.value.reason
            assert (await job.execute(good)).outputs == before
        assert len(await job.execute_some([good, large, good])) == 1
        with pytest.raises(ExecutionFault, match=r"^output: .* 1024"):
            await job.execute_some([large, good])
        assert (await job.execute(good)).outputs == before


@each_backend()
@guarded()
async def test_a_model_that_is_refused_or_fails_is_to_blame_itself(backend: Backend) -> None:
    gather = models.model(
        [helper.make_node("Gather", ["x", "i"], ["y"])],
        [("x", 1, [4]), ("i", 7, [1])],
        [("y", 1, [1])],
    )
    refusal, refused, failed = ExecutionFault, "model", "model"
    if backend is TAB:
        refusal, refused, failed = Unsuited, "its model was refused", "unsuited"
    async with opened(backend) as sandbox:
        for model in (b"garbage", models.external_data("../../../../../../etc/passwd")):
            with pytest.raises(refusal, match=f"^{refused}: .*breaks the rule"):
                await sandbox.load(model, LIMITS)
        job = await sandbox.load(gather, LIMITS)
        inputs = bundle(x=np.ones(4, np.float32), i=np.array([99], np.int64))
        await fails(job, inputs, f"^{failed}: .*out of data bounds")
        await is_over(job, sandbox)


@each_backend("CPU limit")
@guarded()
async def test_an_endless_loop_is_ended_by_the_cpu_limit(backend: Backend) -> None:
    async with opened(backend, eager(wall_factor=1000)) as sandbox:
        job = await sandbox.load(ENDLESS, msgspec.structs.replace(LIMITS, cpu_ms=200))
        await fails(job, ONE, r"^cpu: .* 200 ms")
        await is_over(job, sandbox)
        await still_serves(sandbox)


@each_backend("wall limit")
@guarded()
async def test_an_endless_loop_is_ended_by_the_wall_limit_if_that_is_nearer(
    backend: Backend,
) -> None:
    async with opened(backend, eager(max_wall_ms=200)) as sandbox:
        job = await sandbox.load(ENDLESS, LIMITS)
        await fails(job, ONE, "^wall: .* in the tab" if backend is TAB else r"^wall: .* 200 ms")
        await is_over(job, sandbox)
    async with opened(backend) as sandbox:
        await still_serves(sandbox)


@each_backend("memory limit")
@guarded()
async def test_the_owners_memory_cap_wins_over_a_generous_manifest(backend: Backend) -> None:
    generous = Limits(memory_bytes=2**40, cpu_ms=10_000, output_bytes=2**32)
    async with opened(backend, eager(memory_bytes=64 * MB)) as sandbox:
        job = await sandbox.load(models.blow_up(), generous)
        inputs = bundle(x=np.ones(1, np.float32), n=np.array([2**25], np.int64))
        await fails(job, inputs, r"^memory: ")
        with pytest.raises(ExecutionFault, match=r"^memory: the model of \d+ bytes"):
            await sandbox.load(bytes(65 * MB), generous)
        job = await sandbox.load(models.doubling("uint8"), generous)
        await fails(job, bytes(65 * MB), r"^memory: the input of \d+ bytes")
        await is_over(job, sandbox)


# ---- freezing and killing ------------------------------------------------------------------------


@each_backend()
@guarded()
async def test_a_frozen_job_waits_for_the_thaw_and_a_killed_one_is_over(backend: Backend) -> None:
    results = []

    async def work() -> None:
        results.append((await job.execute(ONE)).outputs)

    async with opened(backend) as sandbox:
        job = await sandbox.load(models.doubling(), LIMITS)
        job.freeze()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            await trio.sleep(0.2)
            assert results == []
            job.thaw()
        assert results == [TWO]
        for step in (job.freeze, job.kill, job.kill, job.freeze, job.thaw):
            step()
        await is_over(job, sandbox)
        assert job.peak_memory() is None


@each_backend("wall limit")
@guarded()
async def test_a_running_unit_can_be_ended(backend: Backend) -> None:
    for how in ("killed", "cancelled"):
        async with opened(backend) as sandbox:
            job, process = await with_process(sandbox, ENDLESS)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(fails, job, ONE, "^killed: .*stopped by this node")
                await wait_until_it_computes(process)
                for _ in range(2):
                    job.kill() if how == "killed" else nursery.cancel_scope.cancel()
            if backend is TAB:
                await rests(process)
            else:
                assert ended(process)
            await is_over(job, sandbox)
            await still_serves(sandbox)


@each_backend("wall limit", own_tab=True)
@pytest.mark.parametrize("running", [False, True])
def test_a_frozen_unit_uses_no_cpu_and_outlives_its_wall_limit(
    backend: Backend, running: bool
) -> None:
    clock, frozen_s, rounds = (
        trio.testing.MockClock(rate=1),
        10 * PATIENCE_S,
        300_000 if running else 1,
    )
    results = []

    async def work(job: SandboxJob) -> None:
        results.append(await job.execute(ONE))

    async def main() -> None:
        with trio.fail_after(frozen_s + PATIENCE_S):
            async with opened(backend) as sandbox, trio.open_nursery() as nursery:
                job, process = await with_process(sandbox, models.counting_loop(rounds))
                nursery.start_soon(work, job)
                if running:
                    await wait_until_it_computes(process)
                job.freeze()  # otherwise before the task has begun the unit
                job.freeze()
                if backend is TAB:  # it abandons the unit, and repeats it after the thaw
                    await rests(process)
                    clock.jump(frozen_s)
                else:
                    await until(lambda: process.status() == psutil.STATUS_STOPPED)
                    await trio.testing.wait_all_tasks_blocked()
                    used = process.cpu_times()[:2]
                    clock.jump(frozen_s)
                    await trio.sleep(0.1)
                    assert process.cpu_times()[:2] == used
                job.thaw()
                await until(lambda: results)
                await work(job)
                job.freeze()
                job.kill()
                await (rests(process) if backend is TAB else until(lambda: ended(process)))

    trio.run(main, clock=clock)
    assert EAGER.wall_ms(LIMITS.cpu_ms) < frozen_s * 1000
    assert [done.outputs for done in results] == [bundle(y=np.full(1, rounds + 1, np.float32))] * 2
    assert results[0].wall_ms < frozen_s * 1000


@guarded(4 * PATIENCE_S)
async def test_the_browser_passes_the_other_tests_in_one_tab() -> None:
    assert test_a_running_unit_can_be_ended.__wrapped__ in IN_ONE_TAB
    async with open_tab() as sandbox:
        _TABS.append(sandbox)
        try:
            for test in IN_ONE_TAB:
                await test(TAB)
        finally:
            _TABS.clear()
