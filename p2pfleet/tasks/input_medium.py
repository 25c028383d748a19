"""Tell from its first rows whether an input has texts or pictures, for a model that takes both."""

import os
import re
from collections.abc import Iterable, Iterator, Sequence, Sized
from contextlib import closing
from itertools import chain, islice
from pathlib import Path

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.tables.inputs.formats import is_table
from p2pfleet.tables.inputs.formats.table import is_missing
from p2pfleet.tasks.listing import resolved
from p2pfleet.tasks.medium import PICTURES, TEXTS, Medium
from p2pfleet.tasks.pages.media import text_medium
from p2pfleet.tasks.sources import SAMPLE_ROWS, BadItem, read_source

# Such a value is meant as a picture, and so must get an error instead of the vector of its letters.
_ADDRESS = re.compile(r"(https?:[/\\]|data:image)\S+")


def input_medium(
    source: object,
    column: str | None = None,
    sheet: str | None = None,
    header: int | str | None = None,
    output: Path | None = None,
) -> tuple[Medium, object]:
    """Return the medium of ``source``, and a source that still has all rows.

    Raises:
        P2pfleetError: It cannot be read, or is a table with a column of each medium.
    """
    if is_table(source) and isinstance(source, Iterator):
        raise usage_error(
            "cannot tell whether a table has texts or pictures if it can be read only once.",
            "Pass the result of its read_all(), or the values of one column.",
        )
    start, source = beginning(source)

    def read(medium: Medium) -> tuple[list[object], Sequence[str]]:
        found, columns = resolved(start, medium, column is not None, output), {"column": column}
        chunks = read_source(found, columns, [], medium=medium, sheet=sheet, header=header)
        with closing(chunks):
            rows = (
                (one, c.read) for c in chunks for one in c.items if not isinstance(one, BadItem)
            )
            sample = list(islice(rows, SAMPLE_ROWS))
        return [item for item, _ in sample], sample[0][1] if sample else ()

    try:
        items, of_pictures = read(PICTURES)
    except P2pfleetError:
        read(text_medium(start, column is not None))  # reports a faulty input before the download
        return TEXTS, source
    if not _are_pictures(items):
        return TEXTS, source
    try:
        of_texts = read(TEXTS)[1] if of_pictures and not hasattr(source, "to_frame") else ()
    except P2pfleetError:
        of_texts = ()
    if of_texts and of_texts != of_pictures:
        raise usage_error(
            f"the model takes both the pictures in the column {of_pictures[0]!r:.80} and the texts "
            f"in {of_texts[0]!r:.80}.",
            f"Choose one with {option('column')}.",
        )
    return PICTURES, source


def beginning(source: object) -> tuple[object, object]:
    """Return a source to look at, and one that then still has all rows."""
    if is_table(source) or not isinstance(source, Iterable) or isinstance(source, Sized):
        return source, source
    rest, taken = iter(source), []
    for item in rest:  # the next item may replace this one's file
        taken.append(item)
        if not is_missing(item):
            break
    return iter(taken), chain(taken, rest)


def _are_pictures(items: Sequence[object]) -> bool:
    """Whether one item certainly is a picture, or half of them look like the names of pictures."""
    like_names, items = 0, [item for item in items if not is_missing(item)]
    for item in items:
        if not isinstance(item, str | os.PathLike):
            if isinstance(item, bytes) or hasattr(item, "getexif") or getattr(item, "ndim", 0) > 1:
                return True
            continue
        name = os.fsdecode(item).strip()
        has_suffix, exists = name.lower().endswith(PICTURES.suffixes), os.path.isfile(name)
        like_names += bool(has_suffix or _ADDRESS.fullmatch(name) or (exists and _is_binary(name)))
    return 2 * like_names >= len(items) > 0


def _is_binary(name: str) -> bool:
    try:
        with open(name, "rb") as file:
            return b"\0" in file.read(64) and not name.lower().endswith(TEXTS.suffixes)
    except OSError:
        return False
