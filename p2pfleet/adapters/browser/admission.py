"""Decide whether a job suits tabs, and admit its model in the node's own sandbox."""

from collections.abc import Hashable
from typing import Final

import trio

from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.core.rules.tabs import unfit_for_own_browser, unfit_for_tabs, unfit_outputs
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.sandbox import (
    ExecutionFault,
    ModelSignature,
    RemoteModel,
    Sandbox,
    SandboxJob,
    StoredModel,
)
from p2pfleet.ports.tabs import Admit, TabWork, Unsuited

REMEMBERED: Final = 256


def admission(sandbox: Sandbox, own: bool = False) -> Admit:
    """Return the check that each job passes before a tab gets it.

    Each model is inspected once in ``sandbox``, one at a time, and is not parsed anywhere else.
    With ``own``, jobs pass that only a node's own browser can run.
    """
    verdicts: dict[Hashable, ModelSignature | str] = {}
    lock = trio.Lock()

    async def admit(
        manifest: Manifest, options: RunOptions, needs: tuple[str, ...], model: StoredModel
    ) -> TabWork:
        def unfit(*more: str) -> str:
            wanted = *needs, *options.needs, *more
            if own:
                return unfit_for_own_browser(manifest, wanted, options.weights_bytes)
            return unfit_for_tabs(manifest, wanted)

        async def start_loop(limits: Limits, remote: RemoteModel) -> SandboxJob:
            graph = await trio.to_thread.run_sync(model.read, 0, model.size)
            return await sandbox.start_remote(graph, limits, options, remote)

        if why := unfit():
            raise Unsuited(why)
        if (key := (manifest.model, model.weights_bytes)) not in verdicts:
            async with lock:
                if key not in verdicts:
                    verdicts[key] = await _inspect(sandbox, manifest, model)
                    if len(verdicts) > REMEMBERED:
                        del verdicts[next(iter(verdicts))]
        signature = verdicts[key]
        if isinstance(signature, str):
            raise Unsuited(signature)
        if signature.quantised:
            raise Unsuited("its model is quantised, so its results depend on the processor")
        dtypes = [output.dtype for output in signature.outputs]
        if why := unfit(*signature.needs) or unfit_outputs(manifest, dtypes):
            raise Unsuited(why)
        loop = None if options.decoding is None else start_loop
        return TabWork(manifest, options, signature, model.read, model.read_weights, loop)

    return admit


async def _inspect(
    sandbox: Sandbox, manifest: Manifest, model: StoredModel
) -> ModelSignature | str:
    """Return the model's signature, or why it is refused for good."""
    try:
        return await sandbox.inspect(model, manifest.limits)
    except ExecutionFault as fault:
        if fault.kind != "model":  # a limit may have been reached because the machine was busy
            raise
        return f"its model was refused: {fault.reason}"
