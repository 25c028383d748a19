"""The native GPUs of a machine, which all its projects share. Each has at most one child."""

import logging
import math
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Final

import trio

from p2pfleet.core.model.ids import Cid, JobId, PeerId
from p2pfleet.core.model.job import Exact, RunOptions
from p2pfleet.core.state.volunteer.fair_share import FairShare
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.gpus import FoundGpus, GpuLauncher
from p2pfleet.ports.replies.sandbox import NativeGpusView, NativeGpuView
from p2pfleet.ports.sandbox import SandboxJob
from p2pfleet.runtime.executor.slots import Slots

log = logging.getLogger(__name__)

KEEP_LOADED_S: Final = 60.0
"""An idle model stays on its GPU for so long, since the next part of its task may follow."""
REFUSALS_MAX: Final = 8
CONFINEMENT: Final = "none: an ordinary process, for trusted publishers only"
UNTRUSTED: Final = "its publisher is not trusted"


@dataclass
class CheckRecord:
    """The ``calls`` of one tab or GPU, whether a check is ``due``, and when it may begin."""

    calls: int = 0
    due: bool = False
    rests_until: float = 0.0


@dataclass
class LoadedModel:
    """A GPU's child. ``terms`` are equal for the jobs that may use it."""

    child: SandboxJob
    publisher: PeerId
    terms: Hashable
    job: JobId
    load_s: float = 0.0
    checks: CheckRecord = field(default_factory=CheckRecord)


@dataclass(eq=False)
class Gpu:
    """One device of PyTorch.

    Attributes:
        working_on: The name of the job whose turn it is.
        speed: Its rate over a native slot's in its last trial.
        units: The prompts that it has answered.
        dropped: Why it gets no more units of a model, until the node restarts.
    """

    name: str
    description: str
    loaded: LoadedModel | None = None
    working_on: str | None = None
    idle_since: float = 0.0
    speed: float | None = None
    units: int = 0
    dropped: dict[Cid, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.turns = Slots(1, FairShare(), lambda: [self.loaded.job] if self.loaded else [])

    def unload(self) -> None:
        """End its child, which frees all of its memory."""
        if self.loaded is not None:
            self.loaded.child.kill()
            self.loaded = None


def unfit_for_gpu(manifest: Manifest, options: RunOptions) -> str:
    """Return why a job's terms keep it on the processor, if they do."""
    if (decoding := options.decoding) is None:
        return "it generates no text"
    if isinstance(manifest.comparison, Exact) or decoding.numeric_class or not decoding.gap_ppm:
        return "its results must equal those of a processor exactly"
    return ""


class NativeGpus:
    """Finds the GPUs, and frees their memory when they idle or pause. :meth:`run` must be running.

    Attributes:
        trusts: Whether a publisher's models may run without a sandbox.
        found: What PyTorch has answered; ``None`` until then.
        note: Why the last job was not on a GPU; empty if one has computed since.
        watchers: Called after every change of the GPUs, the pause or the owner's trust.
    """

    def __init__(self, launcher: GpuLauncher, trusts: Callable[[PeerId], bool]) -> None:
        self.launcher, self.trusts = launcher, trusts
        self.found: FoundGpus | None = None
        self.present: list[Gpu] = []
        self.paused, self.note = False, ""
        self._refusals: dict[str, None] = {}
        self.watchers: list[Callable[[], None]] = []
        self._changed = trio.Event()

    async def run(self) -> None:
        """Run until cancelled."""
        self.found = await self.launcher.find()
        self.present = [Gpu(*one) for one in self.found.devices]
        if self.found.problem:
            log.warning("the native GPU is not used: %s", self.found.problem)
        self.notify()
        while True:
            self._changed = trio.Event()
            idle = [one for one in self.present if one.loaded and one.working_on is None]
            since = min((one.idle_since for one in idle), default=math.inf)
            with trio.move_on_at(since + KEEP_LOADED_S):
                await self._changed.wait()
            for gpu in idle:
                if gpu.working_on is None and trio.current_time() >= gpu.idle_since + KEEP_LOADED_S:
                    gpu.unload()

    def takes(self, manifest: Manifest, options: RunOptions) -> bool:
        """Whether a GPU may compute a job, as far as is known."""
        if unfit_for_gpu(manifest, options) or not self.trusts(manifest.publisher):
            return False
        return self.found is None or any(manifest.model not in one.dropped for one in self.present)

    def refuse(self, why: str) -> None:
        """Record why a job stays on the processor, or has returned to it."""
        self.note = why
        self._refusals = dict.fromkeys([*self._refusals, why][-REFUSALS_MAX:])

    def unload_idle(self, publisher: PeerId) -> None:
        """End the children that wait for a publisher's next job."""
        for gpu in self.present:
            if gpu.loaded and gpu.loaded.publisher == publisher and gpu.working_on is None:
                gpu.unload()

    def set_paused(self, paused: bool) -> None:
        """Stop all GPUs at once, or let them go on. A frozen child would keep its memory."""
        self.paused = paused
        for gpu in self.present if paused else ():
            gpu.unload()
        self.notify()

    def notify(self) -> None:
        """Tell the watchers that something has changed."""
        self._changed.set()
        for watcher in list(self.watchers):
            watcher()

    def view(self, all_units: int) -> NativeGpusView:
        """Describe the GPUs for JSON, and their share of ``all_units``."""
        found, units = self.found or FoundGpus(), sum(one.units for one in self.present)
        return {
            "confinement": CONFINEMENT,
            "pytorch": found.pytorch or None,
            "problem": found.problem or None,
            "refusals": list(self._refusals),
            "devices": list(map(self._view_of, self.present)),
            "work": {
                "units": units,
                "all_units": all_units,
                "share": units / max(1, all_units),
                "reason": self._reason(units),
            },
        }

    def _view_of(self, gpu: Gpu) -> NativeGpuView:
        idle = "paused" if self.paused else "ready"
        return {
            "name": gpu.name,
            "description": gpu.description,
            "state": idle if gpu.working_on is None else "computing",
            "job": gpu.working_on,
            "speed": gpu.speed,
            "units": gpu.units,
        }

    def _reason(self, units: int) -> str | None:
        if self.found is None:
            return "PyTorch is starting"
        if self.found.problem:
            return "there is no GPU to use"
        if self.note:
            return f"for the last job, {self.note}"
        if units:
            return None
        busy = any(one.working_on is not None for one in self.present)
        return "it is starting on a job" if busy else "no job has had units for it"
