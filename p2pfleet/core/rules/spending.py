"""The energy figure that a volunteer reports to a job's publisher (``protocol/credit.md``).

To limit what it discloses, the figure is rounded to the E6 series (IEC 60063), six steps per power
of ten. The rounding error is at most a fifth, and averages out over many volunteers.
"""

from p2pfleet.core.errors import ACCEPT, Ignore, Reject, Verdict
from p2pfleet.core.wire.messages import SPENT_STEPS, Manifest

SERIES = (10, 15, 22, 33, 47, 68)
UJ_A_CPU_MS = 1_000_000
"""The plausibility limit per millisecond of allowed CPU time: a kilowatt."""


def energy_uj(step: int) -> int:
    """Return a step's value in microjoules: step 0 is 10, step 6 is 100, and so on."""
    zeros = step // len(SERIES)
    return SERIES[step % len(SERIES)] * int("1" + "0" * zeros)


def bound_uj(manifest: Manifest) -> int:
    """Return the most that a volunteer can plausibly use: every unit at its CPU limit."""
    return manifest.units * manifest.limits.cpu_ms * UJ_A_CPU_MS


def told_step(spent_uj: int, most_uj: int) -> int | None:
    """Round to the nearest step by ratio; ``None`` for 0, or above ``most_uj`` (a broken meter)."""
    if spent_uj <= 0:
        return None
    nearest = 0
    while nearest < SPENT_STEPS - 1 and spent_uj**2 >= energy_uj(nearest) * energy_uj(nearest + 1):
        nearest += 1
    return nearest if energy_uj(nearest) <= most_uj else None


def judge_spent(step: int, manifest: Manifest | None, own: bool, over: bool) -> Verdict:
    """Validate an energy report. Only the publisher (``own``) of an ended job takes one."""
    if manifest is None:
        return Ignore("the job is not known here")
    if not own:
        return Reject("only the job's publisher is told what it took")
    if not over:
        return Ignore("the job is not over yet")
    if energy_uj(step) > bound_uj(manifest):
        return Reject("no volunteer can have needed so much energy for the job")
    return ACCEPT
