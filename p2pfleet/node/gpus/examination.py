"""Put each native GPU through the trial of a job, with a small built-in model."""

from contextlib import aclosing
from typing import Final, NamedTuple

import trio

from p2pfleet.config.devices import DevicesConfig
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.core.wire.generation import with_draft
from p2pfleet.node.gpus.pytorch import launcher
from p2pfleet.node.tabs.probe_model import ProbeModel
from p2pfleet.ports.gpus import FoundGpus, GpuLauncher
from p2pfleet.ports.sandbox import Execution, ExecutionFault, Sandbox
from p2pfleet.ports.tabs import Unsuited
from p2pfleet.publishing.node.submit.generation.trial import SKETCH_TOLERANCE
from p2pfleet.runtime.executor.gpus.trial import fault_text, measure, too_slow
from p2pfleet.sandbox import SandboxConfig, open_executors

WIDTH: Final = 2048
"""That of a model of 3 billion weights, so that the products take most of the time."""
LIMITS: Final = Limits(2**30, 120_000, 2**20)
DECODING: Final = Decoding(4)
OPTIONS: Final = RunOptions(decoding=DECODING)


class Verdict(NamedTuple):
    """A GPU's ``speed`` over one core's, unless it failed; and why it would not be used."""

    device: str
    description: str
    speed: float | None
    problem: str


async def examine(devices: DevicesConfig) -> tuple[FoundGpus, list[Verdict]]:
    """Return what PyTorch finds, and the verdict on each GPU. Raises :class:`P2pfleetError`."""
    config = SandboxConfig(nice=0, idle=False)
    async with aclosing(launcher(devices, config)) as gpus:
        found = await gpus.find()
        if not found.devices:
            return found, []
        model = await trio.to_thread.run_sync(lambda: ProbeModel(WIDTH, int4_head=True).data)
        async with open_executors(config, volunteer=False) as executors:
            return found, [
                Verdict(name, description, *await _try(gpus, name, executors.own, model))
                for name, description in found.devices
            ]


async def _try(
    gpus: GpuLauncher, device: str, sandbox: Sandbox, model: bytes
) -> tuple[float | None, str]:
    native = await sandbox.start(model, LIMITS, OPTIONS)
    gpu = await gpus.start_on(device, model, LIMITS, OPTIONS)

    async def check(prompt: bytes, draft: bytes) -> Execution:
        return await native.execute(with_draft(prompt, draft, DECODING.gap_ppm))

    try:
        await native.load()
        await gpu.load()
        speed = await measure(gpu, check, SKETCH_TOLERANCE)
    except Unsuited as why:
        return None, str(why)
    except ExecutionFault as fault:
        return None, fault_text(fault)
    finally:
        native.kill()
        gpu.kill()
    return speed, too_slow(device, speed)
