"""A fake of the node that a command starts for itself."""

from __future__ import annotations

import json
import os
import signal
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import msgspec
import trio

from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.comparison import OutputTolerance
from p2pfleet.publishing.node.submit.submitter import answer
from p2pfleet.publishing.records import request as real
from tests.cli.fake_node import DONE, JOB, job

TERMS = {"stop": "quorum", "quorum": 2, "work": 7}


class SubmitRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The fields that the contract between command line and node names."""

    model: str
    inputs: tuple[str, ...]
    name: str
    quorum: int | None = None
    confidence: float | None = None
    assume_faulty: float | None = None
    replicas_max: int | None = None
    tolerance: bool | None = None
    tolerances: tuple[OutputTolerance, ...] = ()
    audit: float | None = None
    ringers: int | None = None
    model_class: str = "any"
    split: str | None = None
    memory_mb: int = 512
    cpu_s: float = 60.0
    output_mb: int = 64
    lease_s: float = 30.0
    window_s: float | None = None
    shards: int | None = None
    expires_h: float | None = None
    strict: bool = False
    private: bool = False
    volunteers: tuple[str, ...] = ()
    key_delegate: str | None = None
    priority: str = "normal"
    deadline: str | None = None
    budget: int | None = None
    unit_seconds: float | None = None
    resume: bool = False
    purpose: str = ""
    subject: str = "other"
    licence: str = ""
    own_cores: int | None = None


class PreparedJob(msgspec.Struct, frozen=True):
    """The part of a draft that the command line looks at."""

    warnings: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()

    def terms(self) -> dict[str, Any]:
        return TERMS


class EmbeddedNode:
    """What ``open_node`` of the fake application yields."""

    def __init__(self, app: FakeApp) -> None:
        self._app = app
        report = SimpleNamespace(backend=SimpleNamespace(in_browser=False))
        self.machine = SimpleNamespace(restarting=False, projects=list, report=report, trusted=())
        self.machine.config, self.notices = SimpleNamespace(worker=False), None

    async def call(self, method: str, **params: Any) -> Any:
        await trio.lowlevel.checkpoint()
        app = self._app
        if method == "submit":
            request = real.SubmitRequest.from_flat(params)
            if app.refusal is not None:
                raise app.refusal
            app.requests.append(request)
            return answer(bytes.fromhex(JOB), [app.draft])
        if method == "job":
            if params.get("leaving"):
                app.leaving = params["job"]
            app.waiting.set()
            return app.states.pop(0) if len(app.states) > 1 else app.states[0]
        if method == "results":
            (Path(params["output"]) / "report.json").write_text(json.dumps({"job": {"id": JOB}}))
            (Path(params["output"]) / "certificates.jsonl").touch()
            return {"job": DONE}
        if method == "jobs":
            return app.others
        if method == "cancel":
            app.cancelled.append(params["job"])
            app.states[:] = [job(state="cancelled")] if params["job"] == JOB else app.states
        assert method in ("cancel", "fetched")
        return {}


class FakeApp(ModuleType):
    """Stands in for ``p2pfleet.node.app``, so that no test here opens a network."""

    SubmitRequest = SubmitRequest

    def __init__(self) -> None:
        super().__init__("p2pfleet.node.app")
        self.states = [job(), DONE]
        self.refusal: P2pfleetError | None = None
        self.draft = PreparedJob()
        self.requests: list[SubmitRequest] = []
        self.configs: list[NodeConfig] = []
        self.others: list[dict[str, Any]] = []
        self.cancelled: list[str] = []
        self.closed = 0
        self.hangs = False
        self.opening_hangs = False
        self.waiting = threading.Event()

    @asynccontextmanager
    async def open_node(
        self, config: NodeConfig, *, liar: bool = False, **_: bool
    ) -> AsyncIterator[EmbeddedNode]:
        assert not liar
        self.configs.append(config)
        self.waiting.clear()
        async with trio.open_nursery():
            if self.opening_hangs:
                self.waiting.set()
                with trio.CancelScope(shield=True):
                    await trio.sleep_forever()
            try:
                yield EmbeddedNode(self)
            finally:
                if self.hangs:
                    with trio.CancelScope(shield=True):
                        await trio.sleep_forever()
                self.closed += 1


def signal_once(app: FakeApp, number: signal.Signals) -> None:
    """Send ourselves a signal as soon as the command waits for its job."""

    def send() -> None:
        if app.waiting.wait(20):
            os.kill(os.getpid(), number)

    app.waiting.clear()
    threading.Thread(target=send, daemon=True).start()
