"""Account for the seconds of each recording, and name those that somebody should listen to."""

import csv
import io
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, fields
from itertools import groupby
from typing import Any

import numpy as np

from p2pfleet.core.errors import option
from p2pfleet.tables.inputs.row_index import ROW_ERROR, ResultColumns
from p2pfleet.tasks.sound.windows import END, NAME, RECORDING

SECONDS = "p2pfleet.seconds"
"""Each row's speech and damage; in some rows also the recording's length and other sound."""
NO_SPEECH_FOUND = "no speech was found"
FLAGGED_S, FLAGGED_SHARE, MUCH_FLAGGED_S = 2, 0.05, 60
OTHER_S, OTHER_SHARE, MUCH_OTHER_S = 5, 0.1, 120
"""A recording needs a listen from so many seconds and this share on, or from many seconds on."""
NAMED = 5


@dataclass(frozen=True, slots=True)
class Recording:
    """What was heard in one recording. Times are in seconds.

    Attributes:
        document: The index of the recording in the input.
        file: Its name.
        length_s: As far as it could be read; ``None`` if the job has not recorded it.
        speech_s: What the detector took for speech. It is the sum of the next three.
        text_s: The speech that has a text.
        flagged_s: The speech in segments with a flag.
        uncomputed_s: The speech in windows that have no result.
        other_sound_s: Loud sound that was not taken for speech.
        damaged_s: The gaps in a damaged file.
        listen: Why somebody should listen to it, if so.
    """

    document: int
    file: str
    length_s: float | None
    speech_s: float
    text_s: float
    flagged_s: float
    uncomputed_s: float
    other_sound_s: float | None
    damaged_s: float
    listen: str | None


def recordings(batches: Iterable[ResultColumns]) -> Iterator[Recording]:
    """Sum the rows of each recording."""
    names = RECORDING, NAME, SECONDS, "text", "flag", END, ROW_ERROR
    rows: Iterator[tuple[Any, ...]] = (
        row for batch in batches for row in zip(*(batch[name] for name in names), strict=True)
    )
    for (number, name), group in groupby(rows, lambda row: row[:2]):
        speech, damaged, length, other, reasons = [0.0] * 3, 0.0, None, None, list[str]()
        for *_, (own, damage, total, sound), text, flag, end, error in group:
            speech[0 if text else 1 if flag else 2] += float(own)
            damaged += float(damage)
            if not np.isnan(total):
                length, other = round(float(total), 2), round(float(sound), 2)
            if error and not (own or flag or damage):
                is_silent = end is np.ma.masked and error.startswith(NO_SPEECH_FOUND)
                reasons[:1] = [NO_SPEECH_FOUND if is_silent else error]
        said, flagged, uncomputed = (round(one, 2) for one in speech)
        heard = round(said + flagged + uncomputed, 2)
        if (
            flagged >= min(max(FLAGGED_S, FLAGGED_SHARE * heard), MUCH_FLAGGED_S)
            or 3 * flagged > said
        ):
            reasons.append(f"{duration(flagged)} of {duration(heard)} of speech are flagged")
        if not (heard or reasons):
            reasons.append(NO_SPEECH_FOUND)
        if other and other >= min(max(OTHER_S, OTHER_SHARE * heard), MUCH_OTHER_S):
            reasons.append(f"{duration(other)} of sound were not taken for speech")
        if damaged:
            reasons.append(f"{duration(damaged)} are damaged")
        yield Recording(
            int(number), name, length, heard, said, flagged, uncomputed, other, round(damaged, 2),
            "; ".join(reasons) or None,
        )  # fmt: skip


def as_csv(found: Sequence[Recording]) -> bytes:
    """Return a table with a row for each recording, in the form of a CSV file of results."""
    import pyarrow as pa

    from p2pfleet.tables.outputs.cell_text import spreadsheet_text

    names, text = [field.name for field in fields(Recording)], io.StringIO()
    columns = (pa.array([getattr(one, name) for one in found]) for name in names)
    rows = zip(*(spreadsheet_text(one).to_pylist() for one in columns), strict=True)
    csv.writer(text).writerows([names, *rows])
    return text.getvalue().encode("ascii" if text.getvalue().isascii() else "utf-8-sig")


def duration(seconds: float) -> str:
    """Format a length of sound."""
    scale, unit = (1, "s") if seconds < 120 else (60, "min") if seconds < 7200 else (3600, "h")
    return f"{seconds / scale:,.1f} {unit}"


def heard_line(found: Sequence[Recording]) -> str:
    """Give the sums over all recordings."""

    def total(name: str) -> str:
        return duration(sum(getattr(one, name) or 0 for one in found))

    line = f"heard: {total('speech_s')} of speech"
    if all(one.length_s is not None for one in found):
        line += f" in {total('length_s')} of recordings"
    line += f"; {total('text_s')} with text, {total('flagged_s')} flagged"
    is_whole = not any(one.uncomputed_s for one in found)
    return line if is_whole else f"{line}, {total('uncomputed_s')} without a result"


def listen_warnings(found: Sequence[Recording]) -> list[str]:
    """Name the recordings in which the most may be missing."""
    doubtful = [one for one in found if one.listen]
    doubtful.sort(key=lambda one: -(one.flagged_s + (one.other_sound_s or 0) + one.damaged_s))
    lines = [
        f"{'listen to' if one.length_s or one.speech_s else 'check'} {one.file!r}: {one.listen}"
        for one in doubtful[:NAMED]
    ]
    if len(doubtful) > NAMED:
        lines.append(f"the list of recordings marks {len(doubtful) - NAMED:,} more under 'listen'")
    if any((one.other_sound_s or 0) >= OTHER_S for one in doubtful):
        lines.append(f"{option('vad', False)} also transcribes sound that was not taken for speech")
    return lines
