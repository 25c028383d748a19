"""Fit a job's limits to what its trial measured.

A limit that the request gives is kept. Any other is the measured need times a margin, rounded up
to a round value, and never below ``LEAST_LIMITS``. The margin is reduced where it alone would
exclude volunteers that give a unit 2 GiB and an hour.
"""

from collections.abc import Iterable
from math import ceil
from typing import Final, NamedTuple

import msgspec

from p2pfleet.core.errors import option
from p2pfleet.core.model.job import Limits
from p2pfleet.core.state.voting.leases import HOLD_LEASES
from p2pfleet.publishing.node.submit.submission import limits_of
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.term_groups import (
    LEAST_LIMITS,
    VOLUNTEER_CPU_S,
    VOLUNTEER_MEMORY_MB,
)

MIB: Final = 2**20
_SIZES_MB: Final = tuple(step << power for power in range(5, 19) for step in (2, 3))
_TIMES_S: Final = (30, 60, 120, 180, 300, 600, 1200, 1800, 3600, 7200, 14400, 43200, 86400)


class Usage(msgspec.Struct, frozen=True):
    """The peak resource use over the units of the trial."""

    memory_bytes: int = 0
    cpu_ms: int = 0
    output_bytes: int = 0
    weights_bytes: int = 0
    """The part of ``memory_bytes`` that is the same for every unit, and so needs no margin."""
    cpu_factor: int = 1
    """How many times as long as those of the trial another unit of equal size may take."""

    def __or__(self, other: Usage) -> Usage:
        return Usage(
            *map(max, msgspec.structs.astuple(self), msgspec.structs.astuple(other), strict=True)
        )


class Resource(NamedTuple):
    """One limit of a job.

    Attributes:
        term: Its field in ``JobLimits``.
        field: The field in ``Limits`` and ``Usage`` that it is derived from.
        scale: Units of ``field`` in one unit of ``term``.
        unit: The unit of ``term``.
        noun: What it limits.
        margin: The factor between the measured need and a fitted limit.
        steps: The values that a fitted limit may take.
        usual: The limit of a volunteer with the default configuration.
    """

    term: str
    field: str
    scale: int
    unit: str
    noun: str
    margin: float
    steps: tuple[int, ...]
    usual: int

    def of(self, values: Limits | Usage) -> int:
        """Return this resource's amount in ``values``."""
        value: int = getattr(values, self.field)
        return value

    def given(self, request: SubmitRequest) -> bool:
        """Tell whether ``request`` sets this limit."""
        return getattr(request.limits, self.term) is not None

    def text(self, value: int) -> str:
        """Format a value of ``field``, as in ``1,310 MiB``."""
        amount = value / self.scale
        return f"{amount:,.0f} {self.unit}" if amount >= 100 else f"{amount:.3g} {self.unit}"

    def fit(self, need: int) -> int:
        """Return the limit, in the unit of ``term``, for a need in the unit of ``field``."""
        wanted = max(LEAST_LIMITS[self.term], need / self.scale * self.margin)
        limit = next((step for step in self.steps if step >= wanted), self.steps[-1])
        return min(limit, self.usual) if need <= self.usual * self.scale else limit


MEMORY: Final = Resource(
    "memory_mb", "memory_bytes", MIB, "MiB", "memory", 1.25, _SIZES_MB, VOLUNTEER_MEMORY_MB
)
# Time has the widest margin: it depends on the volunteer's processor.
CPU: Final = Resource("cpu_s", "cpu_ms", 1000, "s", "CPU time", 4, _TIMES_S, VOLUNTEER_CPU_S)
OUTPUT: Final = Resource(
    "output_mb", "output_bytes", MIB, "MiB", "output", 1.5, _SIZES_MB[:13], VOLUNTEER_MEMORY_MB
)
# A lease can be renewed, so it needs less margin than the time limit.
LEASE: Final = Resource("lease_s", "cpu_ms", 1000, "s", "lease", 3, _TIMES_S, _TIMES_S[-1])
BY_FAULT: Final = {"memory": MEMORY, "cpu": CPU, "output": OUTPUT}


def trial_cpu_ms(weights_bytes: int) -> int:
    """Return how long a unit may run in the trial: a minute for each 256 MiB of weights."""
    return min(CPU.usual, round(LEAST_LIMITS["cpu_s"]) * (1 + weights_bytes // (256 * MIB))) * 1000


def fitted(request: SubmitRequest, usage: Usage, left_ms: int | None = None) -> SubmitRequest:
    """Fill in the limits that a request leaves open. Its deadline is in ``left_ms``."""
    chosen = {
        one: one.fit(one.of(usage))
        for one in (MEMORY, CPU, OUTPUT, LEASE)
        if not one.given(request)
    }
    if CPU in chosen:
        hardest = min(usage.cpu_ms * usage.cpu_factor, CPU.usual * CPU.scale)
        chosen[CPU] = max(chosen[CPU], CPU.fit(hardest))
    if MEMORY in chosen and usage.weights_bytes:
        weights_mb = -(-usage.weights_bytes // (64 * MIB)) * 64
        # Round in small steps, since a volunteer reserves this part once for each slot.
        own_mb = ceil((usage.memory_bytes - usage.weights_bytes) * MEMORY.margin / (64 * MIB)) * 64
        chosen[MEMORY] = weights_mb + max(own_mb, round(LEAST_LIMITS["memory_mb"]))
        if usage.memory_bytes <= MEMORY.usual * MIB:
            chosen[MEMORY] = min(chosen[MEMORY], MEMORY.usual)
    if LEASE in chosen and left_ms is not None and request.decoding is not None:
        # A volunteer starts only if a whole lease is left, and this one is for the worst answer.
        chosen[LEASE] = min(chosen[LEASE], max(_TIMES_S[0], left_ms // 1000 // HOLD_LEASES))
    return request.changed(**{one.term: limit for one, limit in chosen.items()})


def smaller_units(request: SubmitRequest) -> str:
    """Return the words after "make" in the advice to need less. A task has no ``split``."""
    if request.decoding is not None:
        return "the token limit lower"
    if request.rows is not None:
        return "the inputs shorter or the model smaller"
    return f"smaller units with {option('split', 'AXIS:SIZE')}"


def shortfall(
    exceeded: Iterable[Resource], request: SubmitRequest, usage: Usage
) -> tuple[str, str]:
    """Say by how much a unit exceeds limits that were given.

    Returns:
        The problem, as a clause, and the remedy, as a sentence.
    """
    problems, options = [], []
    for one in exceeded:
        limit = one.of(limits_of(request.limits))
        # A unit close to its limit may fail once and then be measured just below it.
        need = max(one.of(usage), limit + 1)
        problems.append(
            f"it needs about {one.text(need)} of {one.noun}; the limit is {one.text(limit)}"
        )
        options.append(option(one.term, one.fit(need)))
    return (
        ", and ".join(problems),
        f"Use {' and '.join(options)}, leave the limit out to have it fitted, or make "
        f"{smaller_units(request)}.",
    )
