"""The executor for strangers' models where nothing confines a native process.

It admits a model and reads its signature, so that a browser tab can run it, and it runs the
decoding loop for such a tab. Its children cannot import onnxruntime, so no caller can make it
execute a model.
"""

import os

import trio

from p2pfleet.core.model.job import PLAIN, Limits, RunOptions
from p2pfleet.ports.sandbox import (
    ExecutionFault,
    ModelSignature,
    RemoteModel,
    Sandbox,
    SandboxReport,
    StoredModel,
)
from p2pfleet.sandbox.config import SandboxConfig
from p2pfleet.sandbox.inside.terms import ChildLimits
from p2pfleet.sandbox.job import ChildJob
from p2pfleet.sandbox.piped_child import framed, start_child
from p2pfleet.sandbox.watched_job import WatchedJob
from p2pfleet.system.processes import lower_priority
from p2pfleet.system.signals import CPU_TIMER


class ModelReader(Sandbox):
    """Its jobs only load. ``report`` describes the native processes that it stands in for."""

    executes = False

    def __init__(self, config: SandboxConfig, report: SandboxReport) -> None:
        self._config, self._report = config, report

    @property
    def report(self) -> SandboxReport:
        """See the port."""
        return self._report

    async def start(self, model: bytes, limits: Limits, options: RunOptions = PLAIN) -> ChildJob:
        """Start a child that will be given the model; see the port."""
        terms = self._config.terms(limits, len(model), options)
        return await self._start(terms, framed("job", len(model), terms), model)

    async def inspect(self, model: StoredModel, limits: Limits) -> ModelSignature:
        """Have a child map the model's file and admit it; see the port."""
        with await trio.to_thread.run_sync(model.open) as file:
            terms = self._config.inspection_terms(limits, file.tell(), model)
            path = os.fsencode(os.path.abspath(file.name))  # noqa: ASYNC240
            return await (await self._start(terms, framed("job", 0, terms, path))).inspected()

    async def start_remote(
        self, model: bytes, limits: Limits, options: RunOptions, remote: RemoteModel
    ) -> ChildJob:
        """Start a child that runs only the decoding loop; see the port."""
        terms = self._config.remote_terms(limits, len(model), options, remote)
        job = await self._start(terms, framed("job", len(model), terms), model)
        job.remote = remote
        return job

    async def _start(self, terms: ChildLimits, *messages: bytes) -> ChildJob:
        try:
            child = await start_child(module="alone,remote" if terms.remote_tokens else "reading")
        except OSError as error:
            raise ExecutionFault("crash", f"cannot start a child process: {error}") from error
        if terms.remote_tokens and not CPU_TIMER:  # else the child lowers it once it has started
            lower_priority(child.process.pid, terms.nice)
        job = WatchedJob(child, terms, self._config)
        trio.lowlevel.spawn_system_task(job.watch)
        for message in messages:
            await child.stage(message)
        return job
