"""The option ``--keep-before`` of ``project recover``: read it, and say what it keeps."""

import re
import time
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from p2pfleet.cli.output import Output
from p2pfleet.core.errors import usage_error
from p2pfleet.node.data_dir import folder_option
from p2pfleet.node.project.description import Project
from p2pfleet.system.clocks import utc_text

_UNCHANGED = "Nothing was changed."


def parse_date(text: str | None) -> int:
    """Return the time in Unix milliseconds; 0 without one. Raises :class:`P2pfleetError`."""
    if text is None:
        return 0
    given, now_ms = re.sub(r" ?UTC\Z", "Z", text.strip().upper()), time.time_ns() // 10**6
    found = now_ms if given == "NOW" else 0
    with suppress(ValueError, OverflowError, OSError):
        # Python would read the offset of a bare date as its time of day.
        whole = re.sub(r"\A(\d{4}-\d\d-\d\d)(?=[Z+-])", r"\1T00:00", given)
        found = int(datetime.fromisoformat(whole).timestamp() * 1000)
    if found <= 0:
        raise usage_error(
            f"--keep-before {text[:60]!r} cannot be read as a date.",
            f'{_UNCHANGED} Write it as 2026-03-14, "2026-03-14 18:30" or now.',
        )
    if found > now_ms:
        raise usage_error(
            f"--keep-before {text[:60]!r} is in the future.",
            f"{_UNCHANGED} Give the last time at which nobody else had the key, or now.",
        )
    return found


def note_kept(output: Output, folder: Path, project: Project, before_ms: int) -> None:
    """Say what a recovery keeps of the figures and the bans, and what it drops."""
    own = "Bans that are saved in this data folder stay"
    bans = f"see 'p2pfleet project bans{folder_option(folder)}'"
    if not before_ms:
        output.note(
            f"Dropped: the old key's figures on the page, and its bans. {own}. To keep the rest, "
            "repeat this command with --keep-before DATE, when nobody else had the key yet."
        )
    elif project.hosts:
        output.note(
            f"Kept: the old key's figures and bans that reached a host before {utc_text(before_ms)}"
            f" by that host's clock. {own}. The others return, without names and reasons, once "
            f"this node has reached a host; {bans}."
        )
        output.note(
            "Dropped: all that arrived later, whatever date it bears, and so every task whose "
            "figures changed later."
        )
    else:
        output.note(
            f"Kept: the old key's figures that this data folder had before {utc_text(before_ms)}, "
            f"if any. {own}; {bans}. Dropped: all others, since no host has a copy."
        )
    if before_ms and (days := (time.time_ns() // 10**6 - before_ms) // 86_400_000) > 1:
        output.note(
            f"That date is {days:,} days ago. If it is wrong, repeat this command with another."
        )
    output.note("A colleague's figures return when you list that publisher again.")
