"""Decide how much memory this machine's GPU gets beside native slots, and whether it pays."""

import math
from typing import Final

from p2pfleet.core.rules.tabs import BESIDE_WEIGHTS_BYTES
from p2pfleet.ports.tabs import TabWork
from p2pfleet.runtime.executor.pipeline.queue import Pace

TRIAL_MS: Final = 20_000
TRIAL_ITEMS: Final = {False: 3, True: 32}
"""By whether the job generates; the lengths of answers vary widely."""


def memory_within(work: TabWork, room_bytes: int) -> int:
    """Return what a loaded job gets of ``room_bytes`` on the GPU alone; 0 if that is too little."""
    # The engine takes a part. A decoder adapts its groups to the rest, but other models cannot.
    wanted = work.footprint + (0 if work.options.decoding else BESIDE_WEIGHTS_BYTES)
    return min(wanted, room_bytes) if room_bytes >= _least_bytes(work) else 0


def too_large(work: TabWork, room_bytes: int) -> str:
    """Return why a job does not fit into what one of its native children leaves, if it does not."""
    if (lacking := _least_bytes(work) - room_bytes) <= 0:
        return ""
    return (
        f"the GPU and a native slot that checks it need {math.ceil(lacking / 2**20):,} MiB more "
        "than total_memory_mb leaves for them"
    )


def _least_bytes(work: TabWork) -> int:
    """Separate weights are held twice only while they load."""
    if not (weights := work.options.weights_bytes):
        return work.footprint
    return min(work.footprint, weights + 2 * work.manifest.model_bytes + 2 * BESIDE_WEIGHTS_BYTES)


def too_slow(gpu: Pace, native: Pace, displaced: int, generates: bool) -> str:
    """Return why the GPU does not pay, once that is known.

    It has to outrun the ``displaced`` native slots, whose memory it has. Unless it generates, it
    has to outrun at least one, since a core feeds it.
    """
    slots = displaced if generates else max(1, displaced)
    if gpu.total_ms < TRIAL_MS or min(gpu.items, native.items) < TRIAL_ITEMS[generates]:
        return ""
    if slots * gpu.item_ms <= native.item_ms:
        return ""
    rival = "one native slot" if slots == 1 else f"the {slots} native slots whose memory it needs"
    return (
        f"the GPU is slower than {rival}: a unit takes {gpu.item_ms / 1000:.3g} s there, and "
        f"{native.item_ms / 1000:.3g} s in a slot"
    )
