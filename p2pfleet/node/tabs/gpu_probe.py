"""Test a tab's GPU against known values, and measure it (``docs/reference/volunteering.md``).

The probe is a small generation job, so it takes the same path as a real one.
"""

import math
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

import numpy as np
import trio

from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import NetworkId, PeerId, cid_of
from p2pfleet.core.model.job import FixedQuorum, Limits, RunOptions
from p2pfleet.core.wire.generation import prompt_bundle
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tensors import decode_bundle
from p2pfleet.node.tabs.probe_model import VOCABULARY, ProbeModel
from p2pfleet.ports.replies.sandbox import ProbeView
from p2pfleet.ports.sandbox import ExecutionFault, ModelSignature, Sandbox, SandboxJob
from p2pfleet.ports.tabs import Tab, TabWork, Unsuited
from p2pfleet.sandbox.inside.probe_values import integers
from p2pfleet.system.browsers import closed_device

SOFTWARE_VARIABLE: Final = "P2PFLEET_SOFTWARE_GPU"
LIMITS: Final = Limits(2**29, 120_000, 2**20)
OPTIONS: Final = RunOptions(decoding=Decoding(4))
ROWS: Final = ((45, 2), (7, 4), (293, 3))
"""The tokens of each prompt and of its answer. The longest takes two calls. The first ends first,
so that another row moves into its place. No two begin alike, since a prefix is read only once."""
KNOWN: Final = (
    0.0, -2.087132, -3.336657, -1.877652, -1.661765, -0.551515, -3.519425, 0.0,
    -0.012258, 0.0, -1.551811, -0.687549, -0.774549, -1.187765, -3.3432, 0.0,
    -1.355646, 0.0, -1.315058, -1.513759, -2.482155, -0.611508, -1.807877, 0.0,
    0.0, -2.697895, -3.904645, -2.619258, 0.0, -0.871553, -4.502489, -0.784104,
    -1.502735, 0.0, -3.785877, -0.667878,
)  # fmt: skip
"""The answers' sketches, as onnxruntime computes them on a processor."""
WITH_TREE: Final = (False, True)
"""The model is loaded without and with tree attention, since the two have different shaders."""
TOLERANCE: Final = 2e-4
"""A fifth of a job's tolerance, since a real model has more layers."""
WRONG: Final = "it computes wrongly"
RATE_WIDTHS, RATE_TOKENS, RATE_S = (128, 512, 2048), 256, 0.25


class Rate(NamedTuple):
    """The prompt tokens that a GPU reads in a second, with a model of so many weights."""

    tokens_per_s: float
    weights: int


def software_allowed() -> bool:
    """Whether the environment admits a software adapter, as tests do."""
    return os.environ.get(SOFTWARE_VARIABLE) == "1"


async def probe(tab: Tab, sandbox: Sandbox) -> ProbeView:
    """Return the verdict on a tab's GPU. Raises :class:`ExecutionFault` if the tab has gone."""
    name, software = await tab.adapter()
    if not name:
        problem = "the browser finds no GPU"
    elif software and not software_allowed():
        problem = "it is a software adapter, so the browser has found no usable GPU"
    else:
        try:
            error = await _largest_error(tab, sandbox, name)
            if error <= TOLERANCE:
                verdict = f"it gave the known values, within {error:.0e}"
                return {"adapter": name, "passed": True, "verdict": verdict}
            problem = f"{WRONG}: it misses the known values by {error:.2g}"
        except Unsuited as why:
            problem = str(why).replace("the GPU ", "it ", 1)
        except ExecutionFault as fault:
            if fault.kind == "killed":
                raise
            problem = f"the test did not finish: {fault.reason}"
    if (software or not name) and (closed := await trio.to_thread.run_sync(closed_device)):
        problem += f"; {closed}"
    return {"adapter": name, "passed": False, "verdict": problem}


async def _largest_error(tab: Tab, sandbox: Sandbox, adapter: str) -> float:
    errors = []
    for tree in WITH_TREE:
        async with _loaded(tab, sandbox, ProbeModel(tree=tree).data, adapter) as child:
            found = await sketches(child)
        if len(found) != len(KNOWN):
            return math.inf
        errors.append(np.subtract(found, KNOWN))
    return float(np.abs(errors).max())


async def sketches(child: SandboxJob) -> Sequence[float]:
    """Answer the probe's prompts in one group. An answer that fails is left out."""
    running = {number: _prompt(number, *row) for number, row in enumerate(ROWS)}
    found = dict.fromkeys(running, b"")
    while running:
        for number, done in (await child.advance(running)).items():
            del running[number]
            if done is not None:
                found[number] = decode_bundle(done.outputs, len(done.outputs))[1].data
    return list(map(float, np.frombuffer(b"".join(found.values()), np.float32)))


async def measure(tab: Tab, sandbox: Sandbox, adapter: str) -> Rate:
    """Time a prompt with ever larger models, until that takes long enough to be meaningful.

    Raises:
        ExecutionFault: The GPU failed.
        Unsuited: It computes a larger model wrongly.
    """
    for width in RATE_WIDTHS:
        model = await trio.to_thread.run_sync(ProbeModel, width)
        async with _loaded(tab, sandbox, model.data, adapter) as child:
            runs = [await child.execute(_prompt(seed, RATE_TOKENS, 1)) for seed in range(3)]
        if (seconds := max(1, min(one.cpu_us for one in runs)) / 1e6) > RATE_S:
            break
    return Rate(RATE_TOKENS / seconds, model.weights)


def _prompt(number: int, length: int, answer: int) -> bytes:
    return prompt_bundle([number, *(integers(number, length - 1, 31) % VOCABULARY)], answer)


@asynccontextmanager
async def _loaded(
    tab: Tab, sandbox: Sandbox, model: bytes, adapter: str
) -> AsyncIterator[SandboxJob]:
    manifest = Manifest(
        NetworkId(bytes(32)), PeerId(bytes(32)), "A test of the GPU", cid_of(model), len(model),
        cid_of(b""), 0, 1, 0, LIMITS, Tolerance(), FixedQuorum(1, 1), 1, 60_000, 0, 0, bytes(16),
    )  # fmt: skip
    work = TabWork(
        manifest,
        OPTIONS,
        ModelSignature((), ()),
        read=lambda offset, length: model[offset : offset + length],
        start_loop=lambda limits, remote: sandbox.start_remote(model, limits, OPTIONS, remote),
        adapter=adapter,
    )
    child = tab.start(work)
    try:
        await child.load()
        yield child
    finally:
        child.kill()
