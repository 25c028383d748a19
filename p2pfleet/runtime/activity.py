"""Decide what a machine is doing, and why. ``status``, the log and the dashboard all show this."""

import logging
import math
import re
from collections.abc import Callable, Sequence
from typing import Final

import trio

from p2pfleet.core.model.energy import Decision
from p2pfleet.ports.replies.node import MEASURING, StateView

log = logging.getLogger(__name__)

LOOK_S: Final = 2.0
PAUSED: Final = "paused: "
NO_UNIT: Final = "no unit of the open jobs needs this node"
_SETTINGS: Final = {
    "of memory, more than the": "memory_mb",
    "of output, more than the": "memory_mb",
    "of processor time, more than the": "unit_cpu_s",
    "of memory; the limit is": "total_memory_mb",
    "total_memory_mb": "total_memory_mb",
    "disk quota": "disk_mb",
    "disk_mb": "disk_mb",
    "its publisher is denied": "deny",
    "not on this node's allow list": "strangers",
    "does not run jobs about": "not_subjects",
    "only runs jobs about": "subjects",
}
"""The setting behind a reason that contains the phrase. Of an ended job, only the text is kept."""
MEASURING_S: Final = 20.0
"""Other programs' CPU use is the difference of two readings; it may lack for this long."""
_FIGURE: Final = re.compile(r"\b[0-9a-f]*\d[\w.,]*")


def machine_state(
    decision: Decision, reasons: Sequence[tuple[str, str]], uptime_s: float = math.inf
) -> StateView:
    """Combine the energy policy's decision with each project's reason for computing nothing.

    Args:
        decision: The policy's current decision.
        reasons: Each project's name and reason, which is empty while it has units in progress.
        uptime_s: The time since the start.
    """
    texts, why = [text for _, text in reasons], decision.reason
    setting = "cpu_percent" if why.preference == "cpu_share_pct" else why.preference
    if not all(texts):
        sentence = "computing" if why.code == "free" else decision.sentence
        return StateView(kind="computing", code=why.code, sentence=sentence, setting=setting)
    if decision.action == "pause" and decision.sentence in texts:
        if (why.code, why.sensors) == ("unheard", ("others_cpu_pct",)) and uptime_s < MEASURING_S:
            return StateView(kind="idle", code="", sentence=MEASURING, setting="")
        return StateView(kind="paused", code=why.code, sentence=decision.sentence, setting=setting)
    if paused := [text for text in texts if text.startswith(PAUSED)]:
        return StateView(kind="paused", code="", sentence=paused[0], setting="")
    text = "; ".join(set(texts) if len(set(texts)) == 1 else map(": ".join, reasons))
    setting = next((key for one in texts for phrase, key in _SETTINGS.items() if phrase in one), "")
    return StateView(kind="idle", code="", sentence=f"idle: {text}", setting=setting)


async def log_states(state: Callable[[], StateView]) -> None:
    """Log each new state until cancelled. A state whose figures alone change is not new.

    Any but a pause must last for two looks, since the gap between two units is no news.
    """
    logged = seen = None
    while True:
        await trio.sleep(LOOK_S)
        now = state()
        key = now["kind"], now["setting"], now["code"] or _FIGURE.sub("", now["sentence"])
        if key != logged and (key == seen or now["kind"] == "paused"):
            if now["kind"] != "paused" or now["code"]:  # else the disk has logged a warning
                log.info("%s", now["sentence"])
            logged = key
        seen = key
