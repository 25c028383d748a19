"""Start unconfined children that run a decoder on a GPU; implements ``GpuLauncher``.

They run in a Python that has PyTorch, which the node itself never imports.
"""

import os
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.ports.gpus import FoundGpus
from p2pfleet.ports.sandbox import SandboxJob
from p2pfleet.sandbox.config import SandboxConfig
from p2pfleet.sandbox.interpreter import command, environment
from p2pfleet.sandbox.piped_child import PipedChild, start_process
from p2pfleet.sandbox.piped_children import PipedChildren, probe_child
from p2pfleet.sandbox.weights import ReadBlob

START_MS: Final = 300_000
"""Importing PyTorch reads gigabytes, on a cluster from a network's file system."""
LIBRARY_BYTES: Final = 6 * 2**30
"""The resident memory that is allowed for PyTorch and a driver, with the files that they map."""
_FLOAT32: Final = {"NVIDIA_TF32_OVERRIDE": "0", "TORCH_ALLOW_TF32_CUBLAS_OVERRIDE": "0"}
_Probed = tuple[str, tuple[tuple[str, str], ...], str]


class GpuChildren:
    """Starts children in ``python``, if there is one, on the ``wanted`` devices. Close it."""

    def __init__(
        self, python: Path | None, wanted: str, config: SandboxConfig, read: ReadBlob | None = None
    ) -> None:
        # A GPU is faster than a core, so it hangs if a call takes longer than a core's whole unit.
        self._config = msgspec.structs.replace(
            config, wall_factor=1, load_cpu_ms=START_MS, load_wall_ms=START_MS
        )
        self._python, self._wanted = python, wanted
        self._children = PipedChildren(self._config, read)

    async def find(self) -> FoundGpus:
        """See the port."""
        if self._python is None:
            return FoundGpus(problem="PyTorch is not installed (p2pfleet work gpu on)")
        if self._wanted.startswith("cuda") and has_no_allotted_gpu():
            return FoundGpus(problem="Slurm has allotted no GPU to this job (sbatch --gpus=1)")
        start = partial(self._start, self._wanted)
        try:
            return FoundGpus(*await probe_child(start, _Probed, START_MS))
        except OSError as error:
            return FoundGpus(problem=f"PyTorch does not start in {self._python}: {error}")

    async def start_on(
        self, device: str, model: bytes, limits: Limits, options: RunOptions
    ) -> SandboxJob:
        """See the port."""
        terms = self._config.terms(limits, len(model), options)
        # A device without memory of its own has its copy of the weights in this process.
        more_bytes = LIBRARY_BYTES + options.weights_bytes
        start = partial(self._start, device)
        return await self._children.start(start, terms, model, options, more_bytes)

    async def aclose(self) -> None:
        """End every child."""
        await self._children.aclose()

    async def _start(self, device: str, log: int) -> PipedChild:
        # A driver needs its own variables, such as CUDA_VISIBLE_DEVICES and LD_LIBRARY_PATH.
        variables = dict(os.environ) | environment() | _FLOAT32
        return await start_process(
            command("alone", "device", device, python=self._python), variables, log
        )


def has_no_allotted_gpu() -> bool:
    """Whether Slurm has named no GPU for this job. Not every cluster hides the others' GPUs."""
    visible = ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
    return "SLURM_JOB_ID" in os.environ and not any(map(os.environ.get, visible))
