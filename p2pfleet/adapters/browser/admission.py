"""Decide whether a job suits tabs, and admit its model in the node's own sandbox."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from typing import Final

import trio

from p2pfleet.core.model.job import Exact, RunOptions
from p2pfleet.core.model.needs import (
    BATCHES,
    CLASS,
    CONTRIB_OPS,
    FULL_OPTIMIZATION,
    GENERATION,
    MANY_TENSORS,
)
from p2pfleet.core.rules.comparison import FLOATS
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.sandbox import ExecutionFault, ModelSignature, Sandbox
from p2pfleet.ports.tabs import Admit, TabWork, Unsuited

ACCEPTS: Final = frozenset({BATCHES, CONTRIB_OPS, FULL_OPTIMIZATION, MANY_TENSORS})
MODEL_MAX_BYTES: Final = 2**30
"""The engine holds a model twice while it loads, in an address space of 4 GiB."""
REMEMBERED: Final = 256


def admission(sandbox: Sandbox) -> Admit:
    """Return the check that each job passes before a tab gets it.

    Each model is loaded once in ``sandbox``, one at a time, and is not parsed anywhere else.
    """
    verdicts: dict[Hashable, ModelSignature | str] = {}
    lock = trio.Lock()

    async def admit(
        manifest: Manifest, options: RunOptions, needs: tuple[str, ...], read: Callable[[], bytes]
    ) -> TabWork:
        _check_needs((*needs, *options.needs))
        if manifest.model_bytes > MODEL_MAX_BYTES:
            raise Unsuited(f"its model is larger than {MODEL_MAX_BYTES // 2**20:,} MiB")
        key = manifest.model, manifest.limits.memory_bytes, options.full_optimization
        if key not in verdicts:
            async with lock:
                if key not in verdicts:
                    verdicts[key] = await _load(sandbox, manifest, options, read)
                    if len(verdicts) > REMEMBERED:
                        del verdicts[next(iter(verdicts))]
        signature = verdicts[key]
        if isinstance(signature, str):
            raise Unsuited(signature)
        _check_needs(signature.needs)
        if signature.quantised:
            raise Unsuited("its model is quantised, so its results depend on the processor")
        floating = any(output.dtype in FLOATS for output in signature.outputs)
        if floating and isinstance(manifest.comparison, Exact):
            raise Unsuited("its floating-point outputs are compared exactly")
        return TabWork(manifest, options, signature, read)

    return admit


def _check_needs(needs: Iterable[str]) -> None:
    lacking = sorted(set(needs) - ACCEPTS)
    if any(need.startswith(CLASS) for need in lacking):
        raise Unsuited("it is for one numeric class of processors")
    if GENERATION in lacking:
        raise Unsuited("it generates text, which tabs do not")
    if lacking:
        raise Unsuited(f"it needs {', '.join(map(ascii, lacking))}, which tabs do not support")


async def _load(
    sandbox: Sandbox, manifest: Manifest, options: RunOptions, read: Callable[[], bytes]
) -> ModelSignature | str:
    """Return the model's signature, or why it is refused for good."""
    model = await trio.to_thread.run_sync(read)
    try:
        child = await sandbox.load(model, manifest.limits, options)
    except ExecutionFault as fault:
        if fault.kind in ("killed", "wall", "crash"):
            raise Unsuited(f"its model could not be checked: {fault.reason}") from None
        return f"its model was refused: {fault.reason}"
    try:
        return child.signature
    finally:
        child.kill()
