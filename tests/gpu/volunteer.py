"""``python -m tests.gpu.volunteer windows|linux|linux-waiting|linux-10s SCRIPT run ...``

With ``windows`` it has no native sandbox, and fails if it starts an unconfined child. It prints a
line for each call of a group, and for each answer that confirms a draft. With ``linux-waiting``,
native groups begin only once the GPU has an answer. With ``linux-10s``, a native unit sleeps 10 s.
"""

import sys
from functools import partial
from pathlib import Path

import trio
from msgspec.structs import replace

from p2pfleet import system
from p2pfleet.adapters.browser import site
from p2pfleet.cli.main import main
from p2pfleet.config import node_file
from p2pfleet.core.wire.generation import draft_of
from p2pfleet.node import machine
from p2pfleet.node.tabs import gpu_probe, own_browser
from p2pfleet.sandbox import selector
from p2pfleet.sandbox.faulty import FaultySandbox
from p2pfleet.sandbox.job import ChildJob
from p2pfleet.sandbox.unconfined import UNCONFINED, UnconfinedSandbox
from p2pfleet.system import browsers
from p2pfleet.tables.inputs import arrays_from_bundle

GPU_HAS_ANSWERED = trio.Event()
VERDICTS = []


async def probe_once(tab, sandbox):
    """Repeat the first verdict. The software adapter takes minutes where a fast GPU does not."""
    if not VERDICTS:
        VERDICTS.append(await gpu_probe.probe(tab, sandbox))
    return VERDICTS[0]


async def advance(child, inputs, real=ChildJob.advance):
    if child._terms.cpu_ms == gpu_probe.LIMITS.cpu_ms:
        return await real(child, inputs)
    if ROLE == "linux-waiting" and not child.remote:
        await GPU_HAS_ANSWERED.wait()
    print("a group advances", flush=True)
    if ended := await real(child, inputs):
        GPU_HAS_ANSWERED.set()
    for number, done in ended.items():
        draft = arrays_from_bundle(inputs[number], 2**20).get("draft")
        if done and draft is not None and draft.tobytes() == draft_of(done.outputs):
            print("a draft is confirmed", flush=True)
    return ended


if __name__ == "__main__":
    if (ROLE := sys.argv.pop(1)) == "windows":
        selector.LINUX = replace(selector.LINUX, available=False)
        selector.BACKENDS = [selector.LINUX, UNCONFINED]
        system.HAS_NAMESPACES = node_file.HAS_NAMESPACES = machine.HAS_NAMESPACES = False
        UnconfinedSandbox.start = UnconfinedSandbox.start_in = None
    if ROLE == "linux-10s":
        sandbox_of = machine.Machine.sandbox_of
        machine.Machine.sandbox_of = lambda *given: FaultySandbox(sandbox_of(*given), slow_s=10)
        own_browser.probe = probe_once
    site.SCRIPT = Path(sys.argv.pop(1))
    machine.SandboxConfig = partial(machine.SandboxConfig, nice=0, idle=False)
    browsers.lower_priority = lambda pid: None  # its session would starve beside other tests
    gpu_probe.WITH_TREE = (False,)  # the shaders take long to compile; test_tree.py has both
    ChildJob.advance = advance
    main()
