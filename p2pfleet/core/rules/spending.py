"""The energy figure that a volunteer reports to a job's publisher (``protocol/credit.md``).

To limit what it discloses, the figure is rounded to the E6 series (IEC 60063), six steps per power
of ten. The rounding error is at most a fifth, and averages out over many volunteers.
"""

from __future__ import annotations

from p2pfleet.core.errors import ACCEPT, Ignore, Reject, Verdict
from p2pfleet.core.wire.messages import SPENT_STEPS, Manifest

SERIES = (10, 15, 22, 33, 47, 68)
UJ_A_CPU_MS = 1_000_000
"""Microjoules for each millisecond of processor time that a job may take: a kilowatt."""


def energy_uj(step: int) -> int:
    """What a step stands for, in microjoules: 0 is 10, 6 is 100, and so on."""
    zeros = step // len(SERIES)
    return SERIES[step % len(SERIES)] * int("1" + "0" * zeros)


def bound_uj(manifest: Manifest) -> int:
    """More than this no volunteer can have needed: every unit of the job, each with all of the
    processor time that it may take."""
    return manifest.units * manifest.limits.cpu_ms * UJ_A_CPU_MS


def told_step(spent_uj: int, most_uj: int) -> int | None:
    """The step nearest to ``spent_uj`` by proportion; ``None``: nothing is told, because nothing
    was used, or more than ``most_uj``, which only a broken meter says."""
    if spent_uj <= 0:
        return None
    nearest = 0
    while nearest < SPENT_STEPS - 1 and spent_uj**2 >= energy_uj(nearest) * energy_uj(nearest + 1):
        nearest += 1
    return nearest if energy_uj(nearest) <= most_uj else None


def judge_spent(step: int, manifest: Manifest | None, own: bool, over: bool) -> Verdict:
    """Accept what a volunteer tells, or why not. ``manifest`` is that of the job, if it is known;
    ``own``: this node published it; ``over``: it has ended here."""
    if manifest is None:
        return Ignore("the job is not known here")
    if not own:
        return Reject("only the job's publisher is told what it took")
    if not over:
        return Ignore("the job is not over yet")
    if energy_uj(step) > bound_uj(manifest):
        return Reject("no volunteer can have needed so much energy for the job")
    return ACCEPT
