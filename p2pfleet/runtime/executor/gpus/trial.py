"""Test a GPU that has just loaded a model: it must match onnxruntime, and be faster."""

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.job import Exact
from p2pfleet.core.wire.generation import draft_of, prompt_bundle
from p2pfleet.ports.sandbox import Execution, ExecutionFault, SandboxJob
from p2pfleet.ports.tabs import Unsuited
from p2pfleet.runtime.executor.comparison import same_but_for_ties
from p2pfleet.runtime.executor.gpus.checks import DIFFERS

PROMPT_TOKENS: Final = 128
VOCABULARY: Final = 61
"""Every model has these tokens."""
ANSWER_TOKENS: Final = (4, 1)
"""The first answer also tests single steps, and loads the kernels. Only the second is timed, and
it is one pass on both sides."""
LEAST_SPEED: Final = 1.5
"""A core feeds the GPU, so equal speed would gain nothing."""
_FAULTS: Final = {
    "memory": "its memory is exhausted",
    "wall": "it does not answer",
    "cpu": "it does not answer",
}

Check = Callable[[bytes, bytes], Awaitable[Execution]]
"""Runs a prompt with a draft on onnxruntime."""


async def measure(gpu: SandboxJob, check: Check, comparison: Exact | Tolerance) -> float:
    """Return how many times as fast as onnxruntime the GPU reads a prompt.

    Raises:
        Unsuited: Its answers differ.
        ExecutionFault: One of the two has failed.
    """
    for first, limit in enumerate(ANSWER_TOKENS):
        # No two prompts begin alike, since a shared prefix is read only once.
        tokens = [(first + at * at) % VOCABULARY for at in range(PROMPT_TOKENS)]
        theirs = await gpu.execute(prompt := prompt_bundle(tokens, limit))
        ours = await check(prompt, draft_of(theirs.outputs))
        outputs = theirs.outputs, ours.outputs
        if not await trio.to_thread.run_sync(same_but_for_ties, *outputs, comparison):
            raise Unsuited(DIFFERS)
    return ours.wall_ms / max(1, theirs.wall_ms)


def too_slow(device: str, speed: float) -> str:
    """Return why a GPU of this speed does not pay. The device ``cpu`` exists only for tests."""
    if speed >= LEAST_SPEED or device == "cpu":
        return ""
    return f"it is only {speed:.2g} times as fast as the processor, and must reach {LEAST_SPEED}"


def fault_text(fault: ExecutionFault) -> str:
    """Say what has happened to a GPU whose child has this fault."""
    said = fault.reason.removeprefix("the child says: ").strip('"')
    return _FAULTS.get(fault.kind) or (f"it crashed: {said}" if fault.kind == "crash" else said)
