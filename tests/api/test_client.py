"""The Python API against a publisher that computes everything itself."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import CancelledError, wait
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import trio
from onnx import TensorProto, helper

import p2pfleet
from p2pfleet import Client, Job, P2pfleetError, UnitFailed, as_completed, open_client
from p2pfleet.api import submit_batcher as batching
from p2pfleet.api.files import Files
from p2pfleet.api.terms import Terms
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.publishing.node.submit.submission import SubmitRequest
from tests.api.lone_computer import LoneComputer
from tests.sandbox import models
from tests.support.waiting import wait_until

F32 = np.float32
DOUBLE = models.doubling()


@pytest.fixture
def computer(client: Client, computers: list[LoneComputer]) -> LoneComputer:
    """The client's; its ``new_jobs`` are those of this test."""
    computers[0].earlier = len(computers[0].jobs)
    return computers[0]


def sentence(call: Any, *args: Any, **arrays: Any) -> str:
    """What somebody reads who does something wrong."""
    with pytest.raises(P2pfleetError) as caught:
        call(*args, **arrays)
    depth, trace = 0, caught.tb
    while trace.tb_next is not None:
        depth, trace = depth + 1, trace.tb_next
    assert depth <= 4, "the traceback goes deep into our code"
    assert caught.value.advice
    return str(caught.value)


# ---- single units ----------------------------------------------------------------------------


def test_a_future_brings_the_outputs_by_name(client: Client) -> None:
    given = np.array([1, 2, 3], F32)
    future = client.submit(DOUBLE, x=given)
    given[:] = 0  # the arrays were copied

    outputs = future.result(30)

    assert list(outputs) == ["y"]
    assert outputs["y"].dtype == F32
    assert outputs["y"].tolist() == [2, 4, 6]


def test_a_model_is_a_path_or_bytes_or_a_proto(client: Client, tmp_path: Path) -> None:
    path = tmp_path / "double.onnx"
    path.write_bytes(DOUBLE)
    for model in (str(path), path, DOUBLE, onnx.load_from_string(DOUBLE)):
        assert client.submit(model, x=np.ones(1, F32)).result(30)["y"].tolist() == [2]


def test_many_units_that_come_together_are_few_jobs(client: Client, computer: LoneComputer) -> None:
    futures = {client.submit(DOUBLE, x=np.full(2, number, F32)): number for number in range(100)}
    for future in as_completed(futures, 60):
        assert future.result()["y"].tolist() == [2 * futures[future]] * 2

    assert 1 <= len(computer.new_jobs) <= 3


def test_jobs_of_futures_go_from_the_disk_once_all_have_their_answers(
    computers: list[LoneComputer],
) -> None:
    with Client() as client:
        for number in range(3):
            client.submit(DOUBLE, x=np.full(2, number, F32)).result(30)
        with computers[-1].held():
            late = client.submit(DOUBLE, x=np.ones(1, F32))
            while len(computers[-1].jobs) < 4:
                time.sleep(0.01)
            late.cancel()
    assert [job.removed for job in computers[-1].jobs.values()] == [True] * 4


def test_map_gives_futures_in_the_order_of_the_batches(client: Client) -> None:
    batches = (np.full(1, number, F32) for number in range(20))
    found = [future.result(30)["y"][0] for future in client.map(DOUBLE, batches, quorum=3)]
    assert found == [2 * number for number in range(20)]
    assert list(client.map(DOUBLE, [])) == []


def test_map_makes_one_job_although_its_inputs_come_slowly(client, computer, monkeypatch) -> None:
    monkeypatch.setattr(batching, "HOLD_MAX_S", 600)

    def slowly():
        for number in range(12):
            if number % 4 == 1:
                time.sleep(4 * batching.GATHER_S)
            yield np.full(1, number, F32)

    found = [future.result(60)["y"][0] for future in client.map(DOUBLE, slowly(), batch=5)]
    assert found == [2 * number for number in range(12)]
    assert [job.draft.manifest.units for job in computer.new_jobs] == [3]


@pytest.mark.parametrize(("length", "reads"), [(1, [4, 10, 22, 30]), (1000, [4, 6, 8, 10])])
def test_map_reads_further_ahead_only_as_small_units_are_consumed(
    client, computer, monkeypatch, length, reads
) -> None:
    for name, value in (("AHEAD", 4), ("AHEAD_MAX", 16), ("AHEAD_BYTES", 8000)):
        monkeypatch.setattr(f"p2pfleet.api.client.{name}", value)
    read, seen = [], []

    def endless():
        while True:
            read.append(None)
            yield np.ones(length, F32)

    with computer.held():
        for _ in client.map(DOUBLE, endless()):
            seen = list(dict.fromkeys([*seen, len(read)]))
            if len(seen) == len(reads):
                break
    wait([unit.future() for unit in list(client._owed)], 60)
    assert seen == reads


def test_a_unit_that_fails_says_why_and_leaves_the_others_alone(client: Client) -> None:
    pick = models.model(
        [helper.make_node("Gather", ["table", "x"], ["y"])],
        [("x", TensorProto.INT64, ["n"])],
        [("y", TensorProto.FLOAT, ["n"])],
        {"table": np.arange(10, dtype=F32)},
    )
    wrong_first = [client.submit(pick, x=np.array([index])) for index in (99, 3, 98, 4)]
    error = wrong_first[0].exception(30)
    assert isinstance(error, P2pfleetError)
    assert "cannot be run" in str(error)
    assert "99" in str(error) or "indices" in str(error).lower()
    assert wrong_first[1].result(30)["y"].tolist() == [3]
    assert isinstance(wrong_first[2].exception(30), UnitFailed)
    assert "--" not in str(wrong_first[2].exception())
    assert wrong_first[3].result(30)["y"].tolist() == [4]


def test_what_is_cancelled_is_not_computed_and_ends_its_job(
    client: Client, computer: LoneComputer
) -> None:
    with computer.held():
        futures = [client.submit(DOUBLE, x=np.ones(1, F32)) for _ in range(3)]
        assert futures[0].cancel()
        wait_until("a job arrives", lambda: bool(computer.new_jobs))
        (job,) = computer.new_jobs
        assert [future.cancel() for future in futures[1:]] == [True, True]
        with pytest.raises(CancelledError):
            futures[2].result(30)
        wait_until("it is cancelled", lambda: job.state == "cancelled")
    assert len(job.letters) == 2
    assert job.states == {}


def test_futures_have_a_time_limit_and_callbacks(client: Client, computer: LoneComputer) -> None:
    called = threading.Event()
    with computer.held():
        future = client.submit(DOUBLE, x=np.ones(1, F32))
        future.add_done_callback(lambda _: called.set())
        with pytest.raises(TimeoutError):
            future.result(0.2)
    assert future.result(30)["y"].tolist() == [2]
    assert called.wait(10)


def test_futures_can_be_awaited_in_asyncio(client: Client) -> None:
    async def main() -> list[float]:
        futures = [client.submit(DOUBLE, x=np.full(1, number, F32)) for number in range(3)]
        answers = await asyncio.gather(*map(asyncio.wrap_future, futures))
        return [float(answer["y"][0]) for answer in answers]

    assert asyncio.run(main()) == [0, 2, 4]


def test_a_cell_of_a_notebook_may_wait_although_an_event_loop_runs(client: Client) -> None:
    async def cell() -> Any:
        return client.submit(DOUBLE, x=np.ones(1, F32)).result(30)["y"]

    assert asyncio.run(cell()).tolist() == [2]


def test_programs_that_run_trio_have_a_client_of_their_own(computers: list[LoneComputer]) -> None:
    async def main() -> None:
        with trio.fail_after(60):
            async with open_client(quorum=3) as client:
                outputs = await client.compute(DOUBLE, x=np.ones(1, F32))
                assert outputs["y"].tolist() == [2]
                job = await client.publish(Job(DOUBLE, {"x": np.ones(4, F32)}, split="0:2"))
                assert job.terms["quorum"] == 3
                assert [result.index async for result in job.results()] == [0, 1]
                with trio.move_on_after(0.1), computers[-1].held():
                    await client.compute(DOUBLE, x=np.ones(2, F32))

    trio.run(main)


def test_a_job_without_volunteers_times_out(computers: list[LoneComputer]) -> None:
    with Client(volunteer_timeout_s=0.3) as client:
        client.start()
        computers[-1].volunteers = 0
        with computers[-1].held():
            error = client.submit(DOUBLE, x=np.ones(1, F32)).exception(30)
        assert str(error).startswith("no volunteer answered in 0 s. Check that volunteers run")
        assert "volunteer_timeout_s" in str(error)


# ---- whole jobs ------------------------------------------------------------------------------


def test_a_job_streams_its_results(client: Client) -> None:
    job = client.publish(Job(DOUBLE, {"x": np.arange(10, dtype=F32)}, split="0:4", name="ten"))
    results = {result.index: result for result in job.results()}

    assert [results[index].state for index in range(3)] == ["settled"] * 3
    joined = np.concatenate([results[index].outputs["y"] for index in range(3)])
    assert joined.tolist() == (2 * np.arange(10)).tolist()
    assert job.wait().over
    assert job.progress().settled == 3
    assert job.terms["quorum"] == 2
    assert str(job.progress()) == "3 of 3 units done, 1 volunteer (completed)"


def test_an_estimate_publishes_nothing(client: Client, computer: LoneComputer) -> None:
    job = Job(DOUBLE, {"x": np.arange(1_000, dtype=F32)}, unit_seconds=5.0, deadline="6h")
    found = client.estimate(job)
    assert (found["units"], found["replicas"], found["volunteers"]) == (1, 2, 1)
    assert "units of 1000 along axis 0" in found["notes"][0]
    assert found["terms"]["deadline_ms"] is not None
    assert computer.new_jobs == []


def test_inputs_are_files_or_whatever_gives_arrays(client: Client, tmp_path: Path) -> None:
    np.savez(tmp_path / "b.npz", x=np.array([2], F32))
    np.save(tmp_path / "a.npy", np.array([1], F32))

    def generated() -> Iterator[dict[str, Any]]:
        yield {"x": np.array([1], F32)}
        yield {"x": np.array([2], F32)}

    for inputs in (
        tmp_path, f"{tmp_path}/*.np?", [tmp_path / "a.npy", tmp_path / "b.npz"], generated(),
        (path for path in sorted(tmp_path.iterdir())), (np.array([one], F32) for one in (1, 2)),
        [{"x": np.array([1], F32)}, {"x": np.array([2], F32)}],
    ):  # fmt: skip
        job = client.publish(Job(DOUBLE, inputs))
        found = sorted((one.index, one.outputs["y"].tolist()) for one in job.results(final=True))
        assert found == [(0, [2]), (1, [4])], inputs


def test_a_cancelled_job_ends(client: Client, computer: LoneComputer) -> None:
    with computer.held():
        job = client.publish(Job(DOUBLE, [{"x": np.ones(1, F32)}] * 3))
        assert not job.progress().over
        with pytest.raises(TimeoutError):
            job.wait(0.1)
        job.cancel()
        assert job.wait().state == "cancelled"


# ---- wrong use -------------------------------------------------------------------------------


def test_arrays_that_do_not_fit_are_refused_at_once(client: Client, computer: LoneComputer) -> None:
    submit = client.submit
    wants = "the model expects float32[?]"
    too_large = np.array([1e300])
    assert "input 'x' at [0]" in sentence(submit, DOUBLE, x=too_large)
    assert f"'x' is float32[2,2], {wants}: the number of axes differs" in sentence(
        submit, DOUBLE, x=np.ones((2, 2), F32)
    )
    assert "'x' is missing" in sentence(submit, DOUBLE)
    assert "'z' is not an input" in sentence(submit, DOUBLE, x=np.ones(1, F32), z=np.ones(1, F32))
    assert "is a list" in sentence(submit, DOUBLE, x=[1.0])
    fixed = models.doubling(shape=[4])
    assert "float32[3], the model expects float32[4]: the fixed axes differ" in sentence(
        submit, fixed, x=np.ones(3, F32)
    )
    assert "batch 1: input 'x' at [0]" in sentence(client.map, DOUBLE, [np.ones(1, F32), too_large])
    assert "unit 1: input 'x' at [0]" in sentence(
        client.publish, Job(DOUBLE, [{"x": np.ones(1, F32)}, {"x": too_large}])
    )
    assert not client._owed, "the batch before a refused one is not computed"
    assert computer.new_jobs == []


def test_models_that_volunteers_would_refuse_are_refused_at_once(client: Client) -> None:
    strings = models.model(
        [helper.make_node("Identity", ["x"], ["y"])],
        [("x", TensorProto.STRING, ["n"])],
        [("y", TensorProto.STRING, ["n"])],
    )
    told = sentence(client.submit, strings, x=np.array(["a"]))
    assert told.startswith("model.onnx cannot be used as a model")
    assert "string" in told
    large = models.matmul(2048)  # 16 MiB
    told = sentence(client.with_terms(memory_mb=16).submit, large, x=np.ones((1, 2048), F32))
    assert "limit per unit is 16 MiB. Raise memory_mb" in told
    told = sentence(client.submit, b"not a model", x=np.ones(1))
    assert told.startswith("model.onnx cannot be used as a model")
    assert "cannot be read" in sentence(client.submit, "missing.onnx", x=np.ones(1))
    assert "model type int" in sentence(client.submit, 7, x=np.ones(1))


def test_jobs_without_units_are_refused(client: Client, tmp_path: Path) -> None:
    for nothing in ([], iter([])):
        told = sentence(client.publish, Job(DOUBLE, nothing))
        assert "here are no inputs, so there is nothing to compute" in told
    empty = {"x": np.ones(0, F32)}
    assert "nothing to split" in sentence(client.publish, Job(DOUBLE, empty, split="0"))
    assert "inputs type int" in sentence(client.publish, Job(DOUBLE, 7))  # type: ignore[arg-type]
    mixed = ["a.npy", np.ones(1)]
    assert "file paths with a value of type ndarray" in sentence(client.publish, Job(DOUBLE, mixed))  # type: ignore[arg-type]
    objects = {"x": np.array([None])}
    assert "'x' contains Python objects" in sentence(client.publish, Job(DOUBLE, objects))
    told = sentence(client.publish, Job(DOUBLE, {"x": np.ones((4, 1))}, split="0:2"))
    assert told.startswith("inputs.npz: input 'x' is float64")


def test_terms_that_mean_nothing_are_refused() -> None:
    assert "'quorun'. Did you mean 'quorum'" in sentence(Client, **{"quorun": 2})
    assert "quorum cannot be '2'" in sentence(Client, quorum="2")
    assert "confidence and quorum cannot be combined" in sentence(Client, quorum=2, confidence=0.9)
    assert "tolerance cannot be 3" in sentence(Client, tolerance=3)
    assert "unknown subject" in sentence(Client, subject="golf")
    of_a_job = {"model", "inputs", "name", "split", "unit_seconds", "units", "rows", "columns"}
    of_a_job |= {"decoding", "full_optimization", "sheet", "is_local", "series", "masks"}
    of_a_job |= {"header", "weighted", "kind", "gpu"}
    words = set(SubmitRequest().flat()) - of_a_job
    assert set(Terms.__annotations__) == words - {"tolerances"} | {"exact"}


def test_errors_name_keywords_and_leave_the_callers_text_alone(client: Client) -> None:
    told = sentence(client.publish, Job(DOUBLE, "--quorum.npz"))
    assert "--quorum.npz" in told
    told = sentence(client.publish, Job(DOUBLE, {"x": np.ones((4, 1), np.float32)}, split="x"))
    assert "split='0:50'" in told


# ---- the life of a client --------------------------------------------------------------------


def test_a_closed_client_says_so_and_cancels_what_it_owes(computers: list[LoneComputer]) -> None:
    client = Client().start()
    with computers[-1].held():
        future = client.submit(DOUBLE, x=np.ones(1, F32))
        wait_until("a job arrives", lambda: bool(computers[-1].jobs))
        client.close()
        client.close()
    assert future.cancelled()
    assert "the client is closed" in sentence(client.submit, DOUBLE, x=np.ones(1, F32))
    assert "the client is closed" in sentence(Client.__enter__(client).status)


def test_a_forked_process_is_told_to_make_its_own(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client._background, "_process", 1)
    told = sentence(client.submit, DOUBLE, x=np.ones(1, F32))
    assert "after a fork" in told


def test_the_end_of_a_with_block_waits_for_its_futures_but_not_after_an_error(
    computers: list[LoneComputer],
) -> None:
    with Client() as client:
        future = client.submit(DOUBLE, x=np.ones(1, F32))
    assert future.result(0)["y"].tolist() == [2]

    client, futures = Client().start(), []

    def fail() -> None:
        with client:
            futures.append(client.submit(DOUBLE, x=np.ones(1, F32)))
            raise ZeroDivisionError

    with computers[-1].held():
        with pytest.raises(ZeroDivisionError):
            fail()
        assert futures[0].cancelled()


def test_a_forgotten_client_ends_but_not_before_its_futures(computers: list[LoneComputer]) -> None:
    others = set(threading.enumerate())

    def run_a_cell() -> Any:
        return Client().submit(DOUBLE, x=np.ones(1, F32))

    future = run_a_cell()
    gc.collect()
    assert future.result(30)["y"].tolist() == [2]
    del future

    def ended() -> bool:
        gc.collect()
        new = set(threading.enumerate()) - others
        return all(thread.name != "p2pfleet-client" for thread in new)

    wait_until("it has ended", ended)


def test_files_of_a_killed_program_go_when_the_next_one_comes(tmp_path: Path) -> None:
    ours = Files(tmp_path)
    kept = ours.model(DOUBLE)
    left = "from p2pfleet.api.files import Files; from pathlib import Path; import os, sys;"
    left += "files = Files(Path(sys.argv[1])); print(files.model(b'x'), flush=True); os._exit(9)"
    killed = subprocess.run(
        [sys.executable, "-c", left, str(tmp_path)], capture_output=True, text=True, check=False
    )
    assert Path(killed.stdout.strip()).exists()
    next_one = Files(tmp_path)
    assert not Path(killed.stdout.strip()).exists()
    assert kept.read_bytes() == DOUBLE
    ours.close()
    next_one.close()
    assert list((tmp_path / "client").iterdir()) == []


def test_what_cannot_be_opened_is_told_in_one_sentence(computers: list[LoneComputer]) -> None:
    client = Client(network="lab.toml")
    assert "there is no network here" in sentence(client.submit, DOUBLE, x=np.ones(1, F32))


def test_importing_the_package_stays_quick() -> None:
    check = (
        "import sys, p2pfleet; assert p2pfleet.__version__; assert 'Client' in dir(p2pfleet);"
        "loaded = {'trio', 'numpy', 'libp2p', 'onnxruntime', 'msgspec'} & set(sys.modules);"
        "assert not loaded, loaded; p2pfleet.Client; assert 'libp2p' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", check], check=True, timeout=60)
    for name in p2pfleet._API:  # type: ignore[attr-defined]
        assert getattr(p2pfleet, name) is getattr(p2pfleet.api, name)
    with pytest.raises(AttributeError):
        _ = p2pfleet.Cluent  # type: ignore[attr-defined]


# ---- the error bound -------------------------------------------------------------------------


def test_a_map_over_several_jobs_has_one_bound_for_its_own_results(
    computers: list[LoneComputer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batching, "UNITS_MAX", 100)
    with Client(audit=0.25) as client:
        client.start()
        computers[-1].tally = lambda settled: AuditTally(
            settled // 4, covered=settled - settled // 4
        )
        futures = client.map(DOUBLE, [np.full(3, number, F32) for number in range(300)])
        other = client.map(DOUBLE, [np.zeros(3, F32)] * 100)
        early = futures.error_bound()
        assert [future.result()["y"][0] for future in futures] == list(range(0, 600, 2))
    assert futures.error_bound() == early
    assert (early.units, early.jobs, early.executed, early.confidence) == (300, 3, 75, 0.95)
    # 0.75 ** 11 is the first power below the risk.
    assert early.wrong_share_max == 0.037
    assert "75 of 300 items in 3 jobs" in early.sentence
    assert (other.error_bound().units, other.error_bound().wrong_share_max) == (100, 0.11)


@pytest.mark.parametrize("sized", [True, False])
def test_the_jobs_of_one_map_share_the_audits_of_one_job(
    client: Client, computer: LoneComputer, monkeypatch: pytest.MonkeyPatch, sized: bool
) -> None:
    monkeypatch.setattr("p2pfleet.api.client.AHEAD", 500)
    monkeypatch.setattr("p2pfleet.api.client.AHEAD_MAX", 1_000)
    monkeypatch.setattr(batching, "UNITS_MAX", 500)
    submitted, submit = [], LoneComputer._submit

    async def noting(self, **params):
        submitted.append(params["series"])
        return await submit(self, **params)

    monkeypatch.setattr(LoneComputer, "_submit", noting)
    items = [np.zeros(3, F32)] * 2_000
    for future in client.map(DOUBLE, items if sized else iter(items)):
        future.result()
    found = [10**6 // job.draft.manifest.trust.audit_ppm for job in computer.new_jobs]
    assert max(found) == found[-1] == 6, "the block of one job of 2,000 items"
    assert found[0] == (6 if sized else 1), "the first items may be the only ones"
    jobs = list(computer.jobs)[computer.earlier :]
    assert len(jobs) >= 4
    assert [series.get("follows") for series in submitted] == [None, *jobs[:-1]]


def test_the_futures_of_a_map_are_a_generator(client: Client) -> None:
    futures = client.map(DOUBLE, [np.zeros(3, F32)] * 2)
    assert next(futures).result()["y"].tolist() == [0, 0, 0]
    futures.close()
    assert list(futures) == []


def test_a_published_job_has_a_bound(client: Client) -> None:
    job = client.publish(Job(DOUBLE, [np.zeros(3, F32)] * 2))
    job.wait()
    assert (job.error_bound().units, job.error_bound().wrong_share_max) == (2, 0)
