"""The executor for strangers' models where nothing confines a native process.

It admits a model and reads its signature, so that a browser tab can run it. Its children cannot
import onnxruntime, so no caller can make it execute a model.
"""

from __future__ import annotations

import trio

from p2pfleet.adapters.sandbox.config import SandboxConfig
from p2pfleet.adapters.sandbox.job import ChildJob
from p2pfleet.adapters.sandbox.piped_child import PipedChild, framed, start_child
from p2pfleet.core.model.job import PLAIN, Limits, RunOptions
from p2pfleet.ports.sandbox import ExecutionFault, Sandbox, SandboxReport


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
        try:
            child = await start_child(module="reading")
        except OSError as error:
            raise ExecutionFault("crash", f"cannot start a child process: {error}") from error
        job = ChildJob(child, terms, self._config)
        trio.lowlevel.spawn_system_task(_collect, child, job)
        await child.stage(framed("job", len(model), terms))
        await child.stage(model)
        return job


async def _collect(child: PipedChild, job: ChildJob) -> None:
    await child.process.wait()
    job.release()
