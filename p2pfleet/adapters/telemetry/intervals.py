"""Normalize tariff data into sorted, non-overlapping intervals."""

from collections.abc import Iterable

from p2pfleet.core.model.energy import KINDS, Stretch

MAX_STRETCHES = 2000
_CENTURY_MS = 4_102_444_800_000


def merged(stretches: Iterable[Stretch], sensor: str) -> tuple[Stretch, ...]:
    """Stretches in order, equal neighbours as one; of two that overlap, the later one ends the
    earlier. What cannot be of ``sensor``, or is out of this century, is left out, and so is what
    exceeds so many."""
    kind = KINDS[sensor]
    possible = [
        one
        for one in stretches
        if 0 < one.start_ms < one.end_ms < _CENTURY_MS and kind.least <= one.value <= kind.most
    ]
    apart: list[Stretch] = []
    for one in sorted(possible, key=lambda each: (each.start_ms, each.end_ms))[:MAX_STRETCHES]:
        while apart and apart[-1].end_ms > one.start_ms:
            before = apart.pop()
            if before.start_ms < one.start_ms:
                apart.append(Stretch(before.start_ms, one.start_ms, before.value))
        apart.append(one)
    joined: list[Stretch] = []
    for one in apart:
        if joined and joined[-1].end_ms == one.start_ms and joined[-1].value == one.value:
            joined[-1] = Stretch(joined[-1].start_ms, one.end_ms, one.value)
        else:
            joined.append(one)
    return tuple(joined)
