"""Real children that share their packed weights."""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import trio
from onnx import helper, numpy_helper

from p2pfleet.core.model.ids import JobId, PeerId, cid_of
from p2pfleet.core.model.job import Limits
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.worker_pool import WarmChildFault, WorkerPool
from p2pfleet.sandbox import images
from p2pfleet.sandbox.inside.terms import BLOCK
from p2pfleet.system.descriptors import pid_of
from tests.sandbox.conftest import nothing_left_behind, warm_pool  # noqa: F401
from tests.sandbox.guarded import guarded
from tests.sandbox.warm import warm_sandbox
from tests.support.models.weights import LIMITS, MIB, run
from tests.weights.models import model_of

pytestmark = pytest.mark.usefixtures("warm_pool")

WIDTH = 512
MATRICES = np.random.default_rng(0).standard_normal((8, WIDTH, WIDTH), np.float32) / 20
X = np.ones((1, WIDTH), np.float32)


def product(matrices):
    tensors = [numpy_helper.from_array(one, f"w{n}") for n, one in enumerate(matrices)]
    nodes = [helper.make_node("MatMul", [f"x{n}", f"w{n}"], [f"x{n + 1}"]) for n in range(8)]
    return model_of(nodes, {"x0": [1, WIDTH]}, {"x8": [1, WIDTH]}, tensors).SerializeToString()


MODEL = product(MATRICES)


@pytest.fixture(autouse=True)
def lowered(monkeypatch):
    monkeypatch.setattr(images, "MERGE_FROM_BYTES", MATRICES.nbytes)


async def loaded(sandbox, family, model=MODEL):
    child = await sandbox.start_in(family, model, LIMITS)
    await child.load()
    return child


def status(child, name):
    text = Path(f"/proc/{pid_of(child._child._pidfd)}/status").read_text()
    return 1024 * int(text.partition(f"{name}:")[2].split()[0])


def image_files():
    found = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            found += [link] * ("p2pfleet-image" in str(link.readlink()))
    return found


@guarded()
async def test_a_family_shares_one_sealed_image_and_computes_the_same():
    async with warm_sandbox() as sandbox:
        private = await loaded(sandbox, None)
        expected = await run(private, x0=X)
        assert (private.shares, image_files()) == (False, [])

        for child in [await loaded(sandbox, "one") for _ in range(2)]:
            np.testing.assert_array_equal(await run(child, x0=X), expected)
            assert child.shares
            assert status(child, "RssShmem") > 7 * MIB
            assert status(child, "RssAnon") < status(private, "RssAnon") - 7 * MIB
        (image,) = image_files()
        assert 7 * MIB < image.stat().st_size < 9 * MIB
        with image.open("r+b", buffering=0) as file, pytest.raises(PermissionError):
            file.write(b"x")

        await loaded(sandbox, "another")
        assert len(image_files()) == 2
    assert image_files() == []


@guarded()
async def test_a_smaller_model_gets_no_image(monkeypatch):
    monkeypatch.setattr(images, "MERGE_FROM_BYTES", len(MODEL) + 1)
    async with warm_sandbox() as sandbox:
        assert not (await loaded(sandbox, "one")).shares
        assert image_files() == []


@guarded()
async def test_an_image_that_differs_in_single_values_changes_no_result():
    others = MATRICES.copy()
    others[:4, 5, 7] += 1
    async with warm_sandbox() as sandbox:
        expected = await run(await loaded(sandbox, None), x0=X)
        first = await loaded(sandbox, "one", product(others))
        second = await loaded(sandbox, "one")

        assert len(image_files()) == 1
        assert not np.array_equal(await run(first, x0=X), expected)
        np.testing.assert_array_equal(await run(second, x0=X), expected)


@guarded()
async def test_merged_blocks_count_in_limits_that_are_no_wider():
    def limit(child, name):
        text = Path(f"/proc/{pid_of(child._child._pidfd)}/limits").read_text()
        return int(text.partition(name)[2].split()[0])

    async with warm_sandbox() as sandbox:
        private, merged = await loaded(sandbox, None), await loaded(sandbox, "one")
        for name in ("Max data size", "Max address space"):
            assert limit(merged, name) == pytest.approx(limit(private, name), abs=2 * MIB)
        granted = limit(merged, "Max data size") - LIMITS.memory_bytes
        assert 8 * MIB <= status(merged, "VmData") - granted < 12 * MIB


@guarded()
async def test_a_child_waits_for_a_frozen_first_one_and_takes_over_if_that_is_killed(monkeypatch):
    append, halfway, later = images.Image.append, trio.Event(), []

    def freeze_halfway(image, block):
        if os.fstat(image.fd).st_size == 4 * MIB and not halfway.is_set():
            first.freeze()
            halfway.set()
        return append(image, block)

    async def load_first():
        with pytest.raises(ExecutionFault, match="killed"):
            await first.load()

    async def load_second():
        later.append(await loaded(sandbox, "one"))

    monkeypatch.setattr(images.Image, "append", freeze_halfway)
    async with warm_sandbox() as sandbox:
        first = await sandbox.start_in("one", MODEL, LIMITS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(load_first)
            nursery.start_soon(load_second)
            await halfway.wait()
            await trio.sleep(0.1)
            assert sandbox.children == 1
            first.kill()

        assert status(later[0], "RssShmem") > 7 * MIB
        assert image_files()[0].stat().st_size < 9 * MIB
        expected = await run(await loaded(sandbox, None), x0=X)
        np.testing.assert_array_equal(await run(later[0], x0=X), expected)


def test_an_image_takes_blocks_up_to_its_capacity_and_none_after_the_first_load():
    full, sealed = images.Image(2 * BLOCK), images.Image(2 * BLOCK)
    sealed.loaded()

    assert [full.append(bytes(BLOCK)) for _ in range(3)] == [True, True, False]
    assert not sealed.append(bytes(BLOCK))
    os.close(full.fd)
    os.close(sealed.fd)


@guarded()
async def test_slots_share_by_publisher_and_a_unit_without_room_gets_a_private_child():
    async def lend(pool, job, publisher, data=None, **more):
        job, publisher = JobId(bytes([job]) * 32), PeerId(bytes([publisher]) * 38)
        async with pool.child(job, lambda: MODEL, limits, publisher, **more) as child:
            if data is not None:
                await child.execute(data)
            return child.shares

    limits, public = Limits(48 * MIB, 30_000, MIB), {"shared": cid_of(MODEL)}
    async with warm_sandbox() as sandbox:
        assert not await lend(WorkerPool(sandbox, 1, Governor(100)), 1, 1, **public)
        pool = WorkerPool(sandbox, 8, Governor(100))
        async with trio.open_nursery() as nursery:
            for job, publisher, more in (1, 1, public), (2, 1, public), (3, 2, public), (4, 1, {}):
                nursery.start_soon(partial(lend, pool, job, publisher, **more))
        assert len(image_files()) == 3

        with pytest.raises(WarmChildFault):
            await lend(pool, 5, 1, bytes(40 * MIB))
        with pytest.raises(ExecutionFault, match=r"^input"):
            await lend(pool, 5, 1, bytes(40 * MIB), new=True)
