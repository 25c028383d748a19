"""A publisher with a real sandbox."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest
import trio
from onnx import TensorProto, helper

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import JobId, sha256
from p2pfleet.core.model.job import Limits
from p2pfleet.core.model.needs import accepted_needs
from p2pfleet.core.rules.required import Required
from p2pfleet.core.state.peers.reputation import ReputationTable
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Manifest, Offer
from p2pfleet.ports.sandbox import Sandbox
from p2pfleet.publishing.node.submit.fitting_bench import DEFAULT_NODE
from p2pfleet.publishing.node.submit.prepare import prepare
from p2pfleet.publishing.node.submit.prepared import NodeServices, PreparedJob
from p2pfleet.publishing.node.submit.submission import SubmitRequest
from p2pfleet.publishing.node.submit.submitter import Submitter
from p2pfleet.publishing.records.group import Member
from p2pfleet.sandbox import open_executors
from p2pfleet.tables.inputs.row_index import row_index_path
from tests.support.requests import flat_request

ROWS = np.random.default_rng(0).normal(size=(16, 16)).astype(np.float32)


class Publisher:
    """A submitter with the real ``prepare`` and a core that takes every job."""

    def __init__(self, folder: Path, sandbox: Sandbox, run: Any, most: Limits) -> None:
        self.files = folder / "files"
        self.files.mkdir(parents=True)
        self.data_dir = folder / "data"
        self.packs = FilePacks(folder / "packs", 2**30, 0)
        self.drafts: list[PreparedJob] = []
        self.indexed_when_published: list[bool] = []
        self.durable: list[object] = []
        self.own_class = sandbox.report.capability.numeric_class
        self.run = run
        self.members = SimpleNamespace(outdated=tuple, volunteers=list, offers={}, here=bool)
        self.members.tab_offers = {}
        self.members.candidates = lambda: [*self.members.offers]
        self.connect(current=2)
        self.node = SimpleNamespace(
            me=bytes(32), jobs={}, ended={}, clock_fault="", snapshot_for=lambda _: None,
            registry=SimpleNamespace(knows=lambda _: True), membership=self.members,
            consent=SimpleNamespace(
                description=None, lists=lambda _: True, hosts=(), required=Required()
            ),
            reputations=ReputationTable(),
            crowd=lambda: len(self.members.volunteers()), admits=bool,
            gateway=SimpleNamespace(visits={}),
            connected_hosts=tuple,
        )  # fmt: skip
        config = SimpleNamespace(
            network=SimpleNamespace(
                id=bytes(32), parameters=SimpleNamespace(testnet=True, closed=False)
            ),
            data_dir=self.data_dir,
            unit_limits=most,
        )
        driver = SimpleNamespace(
            node=self.node, publish=self._publish, submit=self._ignore, carry_out=self._carry_out
        )
        self.submitter = Submitter(
            cast("Any", config),
            cast("Any", driver),
            self.packs,
            cast("Any", SimpleNamespace(wall_ms=lambda: 1, monotonic_ms=lambda: 1)),
            partial(prepare, NodeServices(self.packs, sandbox, sha256)),
        )

    def connect(
        self, current: int = 0, numeric_class: bytes = b"", most: Any = DEFAULT_NODE
    ) -> None:
        offer = Offer(most, accepted_needs(None, numeric_class or self.own_class), True)
        self.members.offers = {bytes([number]): (0, offer) for number in range(current)}
        self.members.records = dict.fromkeys(self.members.offers, SimpleNamespace(slots=1))

    async def _publish(self, manifest: Manifest) -> None:
        job = JobId(sha256(encode(manifest)))
        self.node.jobs[job] = SimpleNamespace(id=job, own=True)
        self.indexed_when_published.append(await trio.Path(self.index(job)).exists())

    async def _ignore(self, event: object) -> None:
        await trio.lowlevel.checkpoint()

    async def _carry_out(self, event: object) -> None:
        await trio.lowlevel.checkpoint()
        self.durable.append(event)

    def index(self, job: JobId) -> Path:
        return row_index_path(self.data_dir, job.hex())

    def request(self, model: bytes, *inputs: Any, **terms: Any) -> SubmitRequest:
        """Write the model and each input: an array, or the text of a CSV file."""
        (self.files / "model.onnx").write_bytes(model)
        paths = []
        for number, given in enumerate(inputs):
            if isinstance(given, str):
                paths.append(self.files / f"in{number}.csv")
                paths[-1].write_text(given)
            else:
                paths.append(self.files / f"in{number}.npy")
                np.save(paths[-1], given)
        return flat_request(str(self.files / "model.onnx"), tuple(map(str, paths)), "job", **terms)

    def draft(self, model: bytes, *inputs: Any, **terms: Any) -> PreparedJob:
        draft: PreparedJob = self.run(self.submitter.draft, self.request(model, *inputs, **terms))
        return draft

    def retry(self, job: Any, manifest: Any, *rest: Any) -> Any:
        whole = Member(job.hex(), range(len(self.submitter.unit_names(job))))
        *asked, drafted = rest

        async def announce(_, draft):
            drafted(draft)

        part = whole, manifest
        return self.run(self.submitter.retry, whole.id, part, [part], *asked, announce)

    def submit(self, model: bytes, *inputs: Any, **terms: Any) -> JobId:
        request = self.request(model, *inputs, **terms)
        job: JobId = self.run(self.submitter.submit, request, self.drafts.append)
        return job

    def refusal(self, model: bytes, *inputs: Any, **terms: Any) -> str:
        with pytest.raises(P2pfleetError) as caught:
            self.draft(model, *inputs, **terms)
        return f"{caught.value.message} {caught.value.advice}"


@pytest.fixture(scope="module")
def running() -> Iterator[tuple[Sandbox, Any]]:
    """One sandbox for all tests, and a function that runs a coroutine in its event loop."""
    ready: Future[tuple[Sandbox, trio.lowlevel.TrioToken, trio.Event]] = Future()

    async def serve() -> None:
        async with open_executors(volunteer=False) as executors:
            stop = trio.Event()
            ready.set_result((executors.own, trio.lowlevel.current_trio_token(), stop))
            await stop.wait()

    with ThreadPoolExecutor(1) as thread:
        served = thread.submit(trio.run, serve)
        served.add_done_callback(lambda done: ready.done() or ready.set_exception(done.exception()))
        sandbox, token, stop = ready.result()
        yield sandbox, partial(trio.from_thread.run, trio_token=token)
        token.run_sync_soon(stop.set)


@pytest.fixture
def publisher(tmp_path: Path, running: tuple[Sandbox, Any]) -> Iterator[Publisher]:
    made = Publisher(tmp_path, *running, DEFAULT_NODE)
    yield made
    made.packs.close()


def model(*nodes, shape=("rows", 2)):
    x = helper.make_tensor_value_info("x", TensorProto.FLOAT, ["rows", 2])
    y = helper.make_tensor_value_info("y", TensorProto.FLOAT, shape)
    graph = helper.make_graph(nodes, "rows", [x], [y])
    opsets = [helper.make_opsetid("", 13)]
    return helper.make_model(graph, opset_imports=opsets, ir_version=8).SerializeToString()


DOUBLE = model(helper.make_node("Add", ["x", "x"], ["y"]))
