"""The speed-up that a run's hardware allows, and where the rest of it goes."""

from collections.abc import Sequence

from p2pfleet.sim.home.computer import Computer

SAMPLE_MS = 250
LOSSES = {
    "model": "volunteers wait for the first job and its model",
    "idle": "their cores wait for units or inputs",
    "tail": "the same after the last unit has begun",
    "repeated": "further executions of a unit, and abandoned ones",
    "publisher": "its cores start, prepare, check rows, run its node or wait",
}


class CoreTime:
    """Samples what the volunteers' cores do, in cores of the publisher's speed."""

    def __init__(self, laptop: Computer, volunteers: Sequence[Computer]) -> None:
        self._laptop, self._volunteers = laptop, volunteers
        self._sums = dict.fromkeys(("model", "idle", "tail", "busy"), 0.0)
        self._samples = self._begun = 0

    def sample(self) -> None:
        """Take a sample now, and schedule the next."""
        sums, begun = self._sums, len(self._laptop.common.begun)
        if begun > self._begun:
            sums["idle"] += sums["tail"]
            sums["tail"], self._begun = 0.0, begun
        for one in self._volunteers:
            if one.on:
                busy = min(one.kind.cores, one.cores.count)
                waiting = "tail" if one.compute.loaded else "model"
                sums["busy"] += one.speed * busy
                sums[waiting] += one.speed * (one.kind.cores - busy)
        self._samples += 1
        self._laptop.world.kernel.later(SAMPLE_MS, self.sample)

    def totals(self) -> tuple[float, float]:
        """Return the sums of the busy cores so far, and of all that were online."""
        return self._sums["busy"], sum(self._sums.values())

    def split(self, ms: int, speed_up: float) -> tuple[float, dict[str, float]]:
        """Return the ceiling after ``ms``, and the :data:`LOSSES` between it and ``speed_up``."""
        cores = self._laptop.kind.cores
        mean = {name: total / max(1, self._samples) / cores for name, total in self._sums.items()}
        ceiling, own = 1 + sum(mean.values()), self._laptop.compute.worked_ms / ms / cores
        mean |= {"repeated": max(0.0, mean["busy"] + own - speed_up), "publisher": 1 - own}
        return round(ceiling, 3), {name: round(mean[name], 3) for name in LOSSES}
