"""Write a SubRip or WebVTT file for each recording."""

import html
import re
from collections.abc import Iterable, Iterator
from itertools import groupby
from pathlib import Path
from typing import Any

from p2pfleet.tables.inputs.row_index import ResultColumns
from p2pfleet.tables.outputs.output_guard import OutputGuard
from p2pfleet.tasks.sound.windows import END, NAME, RECORDING, START
from p2pfleet.tasks.transcribe.cues import cues

_RESERVED = re.compile(r"(?i)^(?=(con|prn|aux|nul|com\d|lpt\d)(\.|$))|[\x00-\x1f<>:\"|?*]")


def write_subtitles(
    form: str,
    to: Path,
    batches: Iterable[ResultColumns],
    guard: OutputGuard | None = None,
    single: bool = False,
) -> int:
    """Write the segments that have a text, and count the others. Raises :class:`OSError`.

    ``to`` is a folder for the recordings that have any text, or the file of a ``single`` recording.
    """
    names = RECORDING, NAME, START, END, "text"
    rows: Iterator[tuple[Any, ...]] = (
        row for batch in batches for row in zip(*(batch[name] for name in names), strict=True)
    )
    used, omitted = set[str](), 0
    guard = guard or OutputGuard()
    if not single:
        to.mkdir(parents=True, exist_ok=True)
    for (number, name), group in groupby(rows, lambda row: row[:2]):
        segments = [row[2:] for row in group]
        omitted += sum(not text for *_, text in segments)
        shown = cues((start, end, text) for start, end, text in segments if text)
        blocks = [_block(form, count, *cue) for count, cue in enumerate(shown, 1)]
        if not blocks and not single:
            continue
        path = to if single else to / _file_name(name, number, form, used)
        path.parent.mkdir(parents=True, exist_ok=True)
        guard.update(path, (("WEBVTT\n\n" if form == "vtt" else "") + "".join(blocks)).encode())
    return omitted


def _file_name(name: str, number: int, form: str, used: set[str]) -> str:
    """Return a path below the folder that no other recording has, on any file system."""
    name = re.sub(r"\\(?=x[89a-f][\da-f])", "_", name)  # a byte that is not UTF-8 is no folder
    parts = [_RESERVED.sub("_", part) for part in re.split(r"[/\\]", name) if part.strip(". ")]
    if Path(name).anchor:
        del parts[:-1]
    whole = "/".join(parts) or "recording"
    stems = re.sub(r"(?<=[^/])\.\w+$", "", whole), whole, f"{whole}.{number + 1}"
    stem = next((one for one in stems if one.casefold() not in used), stems[-1])
    used.add(stem.casefold())
    return f"{stem}.{form}"


def _block(form: str, number: int, start_ms: int, end_ms: int, lines: list[str]) -> str:
    def clock(time: int) -> str:
        seconds, ms = divmod(time, 1000)
        mark = "," if form == "srt" else "."
        return f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}{mark}{ms:03}"

    text = "\n".join(lines)
    # SubRip has no escapes. A word joiner, which is invisible, keeps text from being markup.
    text = (
        re.sub(r"[<{\\]|-(?=->)", "\\g<0>\u2060", text)
        if form == "srt"
        else html.escape(text, False)
    )
    return f"{number}\n{clock(start_ms)} --> {clock(end_ms)}\n{text}\n\n"
