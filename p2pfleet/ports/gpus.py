"""The port for native GPUs: devices of PyTorch, which run trusted decoders without a sandbox."""

from typing import NamedTuple, Protocol

from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.ports.sandbox import SandboxJob


class FoundGpus(NamedTuple):
    """The version of ``pytorch``, and each device's name and description, or why there is none."""

    pytorch: str = ""
    devices: tuple[tuple[str, str], ...] = ()
    problem: str = ""


class GpuLauncher(Protocol):
    """Starts the children that compute on GPUs."""

    async def find(self) -> FoundGpus:
        """Ask PyTorch which devices this process may use."""
        ...

    async def start_on(
        self, device: str, model: bytes, limits: Limits, options: RunOptions
    ) -> SandboxJob:
        """Start a child with a decoder, as ``Sandbox.start`` does.

        Its faults never blame the job, and after any of them the child is dead.
        """
        ...
