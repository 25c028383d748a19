"""A submitter with a fake node."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import msgspec
import trio

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.model.ids import JobId, cid_of, sha256
from p2pfleet.core.wire.codec import encode
from p2pfleet.publishing.node.submit.fingerprint import SameJob
from p2pfleet.publishing.node.submit.fitting_bench import DEFAULT_NODE
from p2pfleet.publishing.node.submit.prepared import PreparedJob
from p2pfleet.publishing.node.submit.sizing import measures
from p2pfleet.publishing.node.submit.submission import SubmitRequest
from p2pfleet.publishing.node.submit.submitter import Submitter
from p2pfleet.publishing.records.group import Member
from tests.spec.folders import Folder
from tests.support.requests import flat_request

ASKED = flat_request("/a/model.onnx", ("/a/x.npz",), "job", memory_mb=512, shards=3)


class Desk:
    """A submitter with a core that takes every job, and drafts that are made without a model."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "x.npz").write_bytes(b"inputs")
        self.asked = msgspec.structs.replace(ASKED, inputs=(str(folder / "x.npz"),))
        self.looked_at: list[SubmitRequest] = []
        self.requests: list[SubmitRequest] = []  # those that came to a job
        self.fetched: set[JobId] = set()
        self.inputs = "as they were"
        self.model = cid_of(b"model")
        self.node = SimpleNamespace(
            me=bytes(32), jobs={}, ended={}, clock_fault="", snapshot_for=lambda _: None,
            registry=SimpleNamespace(knows=lambda _: True),
            consent=SimpleNamespace(description=None),
            crowd=lambda: 0,
        )  # fmt: skip
        config = SimpleNamespace(
            network=SimpleNamespace(
                id=bytes(32), parameters=SimpleNamespace(testnet=True, closed=False)
            ),
            data_dir=folder,
            unit_limits=DEFAULT_NODE,
        )
        self.submitter = Submitter(
            cast("Any", config),
            cast(
                "Any",
                SimpleNamespace(
                    node=self.node,
                    publish=self.publish,
                    submit=AsyncMock(),
                    durable=trio.lowlevel.checkpoint,
                ),
            ),
            FilePacks(folder / "packs", 2**30, 0),
            cast("Any", SimpleNamespace(wall_ms=lambda: 1)),
            self.prepare,
            lambda jobs: [job for job in jobs if job not in self.fetched],
        )

    async def publish(self, manifest: Any) -> None:
        await trio.lowlevel.checkpoint()
        job = JobId(sha256(encode(manifest)))
        self.node.jobs[job] = SimpleNamespace(id=job, own=True)

    async def prepare(self, request: SubmitRequest, _: object, **how: Any) -> PreparedJob:
        await trio.lowlevel.checkpoint()
        self.looked_at.append(request)
        mark = f"{request.name} {request.limits.memory_mb}"
        if mark in how["unfinished"]:
            raise SameJob(how["unfinished"][mark])
        self.requests.append(request)
        manifest = msgspec.structs.replace(
            Folder().manifest, issued_ms=len(self.requests), model=self.model
        )
        names = tuple(f"x[{unit}]" for unit in request.units or range(6))
        split = "0:7" if measures(request.reading) else request.reading.split
        return PreparedJob(manifest, (), names, fingerprint=mark, inputs=self.inputs, split=split)

    def submit(self, **changes: Any) -> JobId:
        return trio.run(self.submitter.submit, self.asked.changed(**changes))

    def retry(self, job: JobId, *units: int, **changes: Any) -> JobId:
        manifest = msgspec.structs.replace(Folder().manifest, model=self.model)
        parts = [(Member(job.hex(), range(max(units) + 1)), manifest)]
        return trio.run(self.submitter.retry, parts[0][0].id, parts[0], parts, units, changes, None)
