"""Turn the joined rows of a task into the values that its method returns."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np

from p2pfleet.api.job import warn_caller
from p2pfleet.tables.inputs import Array
from p2pfleet.tables.inputs.row_index import ROW_ERROR, ROW_SOURCE, ROW_VALUE
from p2pfleet.tables.outputs.coverage import ANSWERED, FAULTY, MISSING, Coverage
from p2pfleet.tables.outputs.output_guard import OutputGuard
from p2pfleet.tables.outputs.result_rows import FILE, NONE, Rows
from p2pfleet.tasks.entities.spans import COLUMNS
from p2pfleet.tasks.openai_batch import CHOICE, CUSTOM_ID
from p2pfleet.tasks.pages.split import PAGE
from p2pfleet.tasks.sound import windows
from p2pfleet.tasks.sound.recordings import Recording, listen_warnings, recordings
from p2pfleet.tasks.text.chunking import DOCUMENT, END, START
from p2pfleet.tasks.train.head import ClassScore as ClassScore  # noqa: PLC0414
from p2pfleet.tasks.train.head import Trained as Trained  # noqa: PLC0414
from p2pfleet.tasks.transcribe.subtitles import write_subtitles

_SPAN = (DOCUMENT, START, END)
_PLACE = (windows.RECORDING, windows.NAME, windows.START, windows.END)

Batches = Sequence[Rows]


@dataclass(frozen=True, slots=True)
class Classification:
    """The most probable labels of one text or picture, or one detection in a recording.

    Attributes:
        labels: The labels, best first; empty if the row has no result.
        scores: The probability of each label.
        error: Why the row has no result; otherwise ``None``.
        file: The file's name, if the input was a folder or a list of ``Path`` objects.
        document: With ``chunk=True`` or sound, the index of the text or recording in the input.
        start: The offset of the chunk's first character in that text; for sound, in seconds.
        end: The offset after its last character, or the window's end.
    """

    labels: tuple[str, ...]
    scores: tuple[float, ...]
    error: str | None = None
    file: str | None = None
    document: int | None = None
    start: Any = None
    end: Any = None

    @property
    def label(self) -> str | None:
        """The best label, or ``None`` if the row has no result."""
        return self.labels[0] if self.labels else None

    @property
    def score(self) -> float | None:
        """The probability of the best label, or ``None`` if the row has no result."""
        return self.scores[0] if self.scores else None


@dataclass(frozen=True, slots=True)
class Entity:
    """A name, or another labelled part of a text.

    Attributes:
        text: Its characters, which are ``original[start:end]``.
        label: Its type, such as ``"PER"``, without a prefix like ``B-``.
        score: The mean probability of its words' labels.
        start: The offset of its first character.
        end: The offset after its last one.
    """

    text: str
    label: str
    score: float
    start: int
    end: int


class Entities(list[Entity]):
    """The entities of one text, in the order of their offsets.

    Attributes:
        error: Why the text has no result; otherwise ``None``.
        file: The file's name, if the input was a folder or a list of ``Path`` objects.
        page: The page of a PDF file, from 1.
    """

    error: str | None = None
    file: str | None = None
    page: int | None = None


@dataclass(frozen=True, slots=True)
class Segment:
    """A timed part of a transcript.

    Attributes:
        document: The index of the recording in the input.
        file: Its name.
        start: Seconds from the beginning of the recording.
        end: Likewise; ``None`` in the row of a file that cannot be used from ``start`` on.
        language: The code of the spoken language.
        text: What is said; ``None`` with a ``flag`` or an ``error``.
        flag: ``"no speech"``, ``"repetition"``, ``"skipped"`` or ``"unfinished"``.
        flagged_text: What the model wrote there.
        error: Why speech may be missing here.
    """

    document: int
    file: str
    start: float
    end: float | None
    language: str | None
    text: str | None
    flag: str | None
    flagged_text: str | None
    error: str | None


class Transcript(list[Segment]):
    """A list of segments.

    Attributes:
        recordings: A :class:`Recording` for each recording, in input order.
    """

    recordings: Sequence[Recording] = ()


def cells(batches: Batches, *names: str) -> Iterator[tuple[Any, ...]]:
    """Yield each row's values in these columns of the results."""
    for rows in batches:
        columns = (rows.values[name] for name in names)
        yield from zip(
            *(one if isinstance(one, list) else one.tolist() for one in columns), strict=True
        )


def input_cells(batches: Batches, name: str) -> Iterator[Any]:
    """Yield each row's value in a column of the input; ``None`` if there is no such column."""
    for rows in batches:
        yield from (
            rows.inputs[name].to_pylist() if name in rows.inputs else [None] * len(rows.items)
        )


def numbers(batches: Batches, name: str) -> Array:
    """Return a column of the results as float32, with NaN in the rows that have no result."""
    return np.concatenate([np.asarray(rows.values[name]) for rows in batches])


def _is_sound(batches: Batches) -> bool:
    return not batches or windows.RECORDING in batches[0].values


def documents(batches: Batches, task: object) -> list[int] | None:
    """Return the input row of each result, if an input row can have several."""
    if _is_sound(batches):
        return [one for (one,) in cells(batches, windows.RECORDING)]
    if getattr(task, "chunk", False) or ROW_SOURCE in batches[0].values:
        return list(input_cells(batches, DOCUMENT))
    if ROW_VALUE in batches[0].values:  # of generate
        rows = prompt_rows(batches, getattr(task, "n", 1))
        return rows if rows[-1] < len(rows) - 1 or CUSTOM_ID in batches[0].inputs else None
    return None


def prompt_rows(batches: Batches, n: int | None) -> list[int]:
    """Return the input row of each answer. A row has ``n`` answers, for each of its pages."""
    has_choices = (n or 1) > 1 or CUSTOM_ID in batches[0].inputs
    both = zip(input_cells(batches, CHOICE), cells(batches, ROW_VALUE), strict=True)
    starts = (answer.page <= 1 and not (has_choices and choice) for choice, (answer,) in both)
    return [count - 1 for count in accumulate(starts)]


def segments(batches: Batches, subtitles: str | None, folder: str | os.PathLike[str]) -> Transcript:
    """Return a transcript, and write its ``subtitles`` into ``folder`` if any are asked for."""
    if subtitles:
        notes: list[str] = []
        guard = OutputGuard(notes.append)
        guard.expect(Path(folder), _coverage(batches))
        try:
            write_subtitles(subtitles, Path(folder), (rows.values for rows in batches), guard)
        except OSError as error:  # the transcript is not lost for that
            notes.append(f"The subtitles cannot be written: {error}")
        for text in notes:
            warn_caller([text])
    names = "language", "text", "flag", "flagged_text", ROW_ERROR
    found = Transcript(Segment(*row) for row in cells(batches, *_PLACE, *names))
    found.recordings = list(recordings(rows.values for rows in batches))
    warn_caller(listen_warnings(found.recordings))
    return found


def _coverage(batches: Batches) -> Coverage:
    """Describe the segments of a transcript. A window without a result is one segment."""
    sent = (item != NONE for rows in batches for item in rows.items.tolist())
    states = [
        ANSWERED if text else MISSING if was_sent and error and not flag else FAULTY
        for was_sent, (text, flag, error) in zip(
            sent, cells(batches, "text", "flag", ROW_ERROR), strict=True
        )
    ]
    return Coverage.of(cells(batches, windows.NAME, windows.START), states)


def embeddings(batches: Batches, chunk: bool = False) -> Array:
    """Return the vectors; with ``chunk`` or sound, as records that say where each is from."""
    vectors = numbers(batches, "embedding")
    if _is_sound(batches):
        places = list(cells(batches, *_PLACE))
        form = [("document", "i8"), ("file", f"U{max(len(one[1]) for one in places)}")]
        form += [("start", "f8"), ("end", "f8"), ("embedding", f"({vectors.shape[1]},)f4")]
        return np.array([(*one, row) for one, row in zip(places, vectors, strict=True)], form)
    if not chunk:
        return vectors
    fields = [(name, "i8") for name in ("document", "start", "end")]
    found = np.zeros(len(vectors), [*fields, ("embedding", "f4", vectors.shape[1:])])
    found["embedding"] = vectors
    for (field, _), column in zip(fields, _SPAN, strict=True):
        found[field] = [value or 0 for value in input_cells(batches, column)]
    return found


def entities_by_text(batches: Batches) -> list[Entities]:
    """Return the entities of each input row."""
    places = zip(*(input_cells(batches, name) for name in (DOCUMENT, FILE, PAGE)), strict=True)
    rows = zip(places, cells(batches, ROW_ERROR, *COLUMNS), strict=True)
    texts: dict[int, Entities] = {}
    for (document, file, page), (error, *entity) in rows:
        found = texts.setdefault(document, Entities())
        found.error, found.file, found.page = error, file, page
        if entity[0] is not None:
            found.append(Entity(*entity))
    return list(texts.values())


def classifications(batches: Batches, chunk: bool = False) -> list[Classification]:
    """Return one result per row; for sound, one per detection."""
    names = batches[0].values if batches else ()
    labels = cells(batches, *(name for name in names if name.startswith("label")))
    scores = cells(batches, *(name for name in names if name.startswith("score")))
    if _is_sound(batches):
        places = cells(batches, windows.NAME, windows.RECORDING, windows.START, windows.END)
    else:
        columns = (FILE, *_SPAN) if chunk else (FILE,)
        places = zip(*(input_cells(batches, name) for name in columns), strict=True)
    rows = zip(labels, scores, cells(batches, ROW_ERROR), places, strict=True)
    return [
        Classification(() if error else best, () if error else shares, error, *place)
        for best, shares, (error,), place in rows
    ]
