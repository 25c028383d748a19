"""Estimate the disk space that a job takes at its peak, and compare it with what is free."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypedDict

from p2pfleet.core.errors import option
from p2pfleet.core.rules.terms import OPEN_PARTS, PART_BYTES
from p2pfleet.durable_file import MIN_FREE_BYTES
from p2pfleet.ports.replies.jobs import TermsView

if TYPE_CHECKING:
    from p2pfleet.tasks.builder import PreparedTask

RECORD_BYTES: Final = 100
"""For each row: its share of the votes, the ledger and the evidence."""
TEXT_FORMATS: Final = ("csv", "tsv", "jsonl")
TEXT_GROWTH: Final = 3
"""A float32 takes about 12 characters."""
PARTS_AT_ONCE_BYTES: Final = (OPEN_PARTS + 2) * PART_BYTES
"""The inputs of the open parts, the next one, and the one being prepared."""
DATA, SAVING = "the job's data", "saving the results"


class DiskNeed(TypedDict):
    """What a job needs on the drive of ``path``, and for which ``uses``."""

    path: str
    uses: list[str]
    needed_bytes: int
    free_bytes: int
    fits: bool


def disk_needs(
    terms: TermsView,
    data_dir: Path,
    to: Path | None,
    form: str | None = None,
    task: PreparedTask | None = None,
    in_parts: bool = False,
) -> list[DiskNeed]:
    """Estimate the space on each drive; nothing for a resumed job, or where a drive does not say.

    Args:
        terms: Those of the job, or of the task's first part or sample. Its model and inputs are
            stored already, so they count as needed and as free.
        to: Where the results are saved, in the format ``form``. It is ``data_dir`` itself if they
            are only joined there, on their way into memory.
        task: That first part or sample.
        in_parts: The task is published in parts, whose inputs are deleted as they end.
    """
    if (sizes := terms.get("sizes")) is None:
        return []
    stored = sizes["model_bytes"] + sizes["input_bytes"]
    rows, times, index, inputs = float(sizes["rows"]), 1.0, 0.0, float(sizes["input_bytes"])
    if task is not None:
        times = task.scale
        if task.expected is not None and not task.last:
            times = max(1.0, task.expected.rows / max(1, task.count))
        rows = times * max(rows, task.count - task.failed)
        with suppress(OSError):
            index = task.rows.stat().st_size
        # The client has a copy of the row index, and of the inputs unless they are in parts.
        stored += round(2 * index + (0 if in_parts else inputs))
        inputs = min(times * inputs, PARTS_AT_ONCE_BYTES) if in_parts else 2 * times * inputs
        index *= times
    data = sizes["model_bytes"] + inputs + 2 * index + times * sizes["output_bytes"]
    wanted = [(data_dir, DATA, data + rows * RECORD_BYTES, stored)]
    if to is not None:
        outputs = sizes["output_bytes"] * rows / max(1, sizes["rows"])  # reused rows too
        file = index + outputs * (TEXT_GROWTH if form in TEXT_FORMATS else 1)
        spool = outputs if form or task else 0
        wanted.append((to, SAVING, spool + (0 if to == data_dir else file), 0))
    drives: dict[int, DiskNeed] = {}
    for path, use, size, present in wanted:
        with suppress(OSError, StopIteration):
            place = Path(os.path.realpath(path))
            folder = next(one for one in (place, *place.parents) if one.is_dir())
            if not (usage := shutil.disk_usage(folder)).total:  # some network drives
                continue
            free = max(0, usage.free + present - (MIN_FREE_BYTES if use == DATA else 0))
            new = DiskNeed(path=str(folder), uses=[], needed_bytes=0, free_bytes=free, fits=True)
            drive = drives.setdefault(folder.stat().st_dev, new)
            drive["uses"].append(use)
            drive["needed_bytes"] += round(size)
            drive["fits"] = drive["needed_bytes"] <= drive["free_bytes"]
    return list(drives.values())


def need_text(need: DiskNeed) -> str:
    """Say how much is needed for what, and how much is free."""
    return (
        f"about {_size(need['needed_bytes'])} for {' and '.join(need['uses'])}, of "
        f"{_size(need['free_bytes'])} available on the disk that holds {need['path']}"
    )


def disk_warnings(needs: list[DiskNeed], *movable: str) -> list[str]:
    """Warn of each drive that is too small. The user can choose the options ``movable``."""
    warnings = []
    for need in (one for one in needs if not one["fits"]):
        names = ({DATA: "data_dir", SAVING: "output"}[use] for use in need["uses"])
        options = " or ".join(option(name) for name in names if name in movable)
        warnings.append(
            f"the job may not fit: it needs {need_text(need)}. Free "
            f"{_size(need['needed_bytes'] - need['free_bytes'])} there"
            f"{options and f', or put {options} on another disk'}."
        )
    return warnings


def _size(size: int) -> str:
    return f"{size / 1e9:,.1f} GB" if size >= 1e9 else f"{-(-size // 10**6)} MB"
