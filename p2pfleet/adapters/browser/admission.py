"""Decide whether a job suits tabs, and admit its model in the node's own sandbox."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

import trio

from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.rules.tabs import unfit_for_tabs, unfit_outputs
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.sandbox import ExecutionFault, ModelSignature, Sandbox, StoredModel
from p2pfleet.ports.tabs import Admit, TabWork, Unsuited

REMEMBERED: Final = 256


def admission(sandbox: Sandbox) -> Admit:
    """Return the check that each job passes before a tab gets it.

    Each model is inspected once in ``sandbox``, one at a time, and is not parsed anywhere else.
    """
    verdicts: dict[Hashable, ModelSignature | str] = {}
    lock = trio.Lock()

    async def admit(
        manifest: Manifest, options: RunOptions, needs: tuple[str, ...], model: StoredModel
    ) -> TabWork:
        if why := unfit_for_tabs(manifest, (*needs, *options.needs)):
            raise Unsuited(why)
        if manifest.model not in verdicts:
            async with lock:
                if manifest.model not in verdicts:
                    verdicts[manifest.model] = await _inspect(sandbox, manifest, model)
                    if len(verdicts) > REMEMBERED:
                        del verdicts[next(iter(verdicts))]
        signature = verdicts[manifest.model]
        if isinstance(signature, str):
            raise Unsuited(signature)
        if signature.quantised:
            raise Unsuited("its model is quantised, so its results depend on the processor")
        dtypes = [output.dtype for output in signature.outputs]
        if why := unfit_for_tabs(manifest, signature.needs) or unfit_outputs(manifest, dtypes):
            raise Unsuited(why)
        return TabWork(manifest, options, signature, model.read)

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
