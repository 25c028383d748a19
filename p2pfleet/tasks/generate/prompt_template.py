"""Make each row's prompt from a text with the names of columns in braces."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tables.inputs.formats.table import Table, listed, matching
from p2pfleet.tasks.sources import BadItem, Chunk
from p2pfleet.tasks.text.encoder import text_of

if TYPE_CHECKING:
    import pyarrow as pa

_BRACES = re.compile(r"\{\{[^{}]*\}\}|\{[^{}]*\}|[{}]")
_DOUBLED_BRACES = re.compile(r"\{\{|\}\}|\{[^{}]*\}|[{}]")
_EXAMPLE = re.compile(r"""^[\s.…]*$|["“”„\n]|^\s*['‘]""")
"""Between braces, this is no mistyped name but an example of JSON."""
_LATER_CHARACTERS_MAX = 500


class PromptTemplate:
    """Replaces each ``{name}`` in ``text`` by the row's value, which is never interpreted.

    Doubled braces stand for single ones, as in Python. A text with an example of JSON in single
    braces is taken as it was typed. An item that is a text or a file has the name ``text``.

    Attributes:
        mentions: What may be the names of columns in the text.
    """

    def __init__(self, text: str) -> None:
        self.mentions: list[str] = re.findall(r"\{([^{}]+)\}", text)
        self._gaps = 0
        self._text, self._format = text, ""
        self._texts: list[str] = []
        self._names: list[str] = []

    def columns(self, table: Table) -> list[str]:
        """Return the columns of ``table`` that the text names. Raises :class:`P2pfleetError`."""
        self._format = table.format
        self._parse(table.schema.names, table.name)
        return self._names

    def fill(self, chunk: Chunk) -> Iterator[str | BadItem]:
        """Yield the prompt of each row, or its fault."""
        if self._format not in ("", "records"):
            rows = zip(*(_cells(chunk.columns, name) for name in self._names), strict=True)
            for item, values in zip(chunk.items, rows, strict=True):
                yield item if isinstance(item, BadItem) else self._joined(values)
            return
        for item in chunk.items:
            try:
                yield item if isinstance(item, BadItem) else self._of_item(item)
            except BadItem as fault:
                yield fault

    def notes(self, finished: bool = True) -> Iterator[str]:
        """Say what the user may want to change. Counts wait until all rows are ``finished``."""
        if self._gaps and finished:
            yield f"an empty cell leaves a gap in {self._gaps:,} of the prompts"
        if (later := sum(map(len, self._texts[1:]))) > _LATER_CHARACTERS_MAX:
            yield (
                f"{later:,} characters of the prompt follow its first column, and are computed for "
                "each row; before that column they would be computed once"
            )

    def _of_item(self, item: object) -> str | BadItem:
        if self._format and isinstance(item, tuple):
            return self._joined(list(map(_value_text, item)))
        named = item if isinstance(item, Mapping) else {"text": text_of(item)}
        row = {str(name): value for name, value in named.items()}
        if not self._names:
            self._parse(list(row), "the first item")
        return self._joined([_value_text(row.get(name)) for name in self._names])

    def _joined(self, values: Sequence[str]) -> str | BadItem:
        filled = [bool(value.strip()) for value in values]
        if not any(filled):
            return BadItem(f"there is no value in {listed(list(dict.fromkeys(self._names)))}")
        self._gaps += not all(filled)
        return "".join(map("".join, zip(self._texts, [*values, ""], strict=True)))

    def _parse(self, columns: Sequence[str], source: str) -> None:
        def is_name(piece: str) -> bool:
            inner = piece[1:-1]
            if len(piece) < 3 or "{" in inner:
                return False
            return bool(matching(inner, columns)) or not _EXAMPLE.search(inner)

        pieces = _DOUBLED_BRACES.findall(self._text)
        doubles = all(one in ("{{", "}}") or is_name(one) for one in pieces)
        texts, names, end = [""], list[str](), 0
        for found in (_DOUBLED_BRACES if doubles else _BRACES).finditer(self._text):
            piece = found[0]
            texts[-1] += self._text[end : found.start()]
            end = found.end()
            if not is_name(piece):
                texts[-1] += piece[:1] if doubles else piece[1:-1] if piece[:2] == "{{" else piece
            elif len(matches := matching(piece[1:-1], columns)) == 1:
                names += matches
                texts.append("")
            else:
                raise usage_error(
                    f"the prompt has {piece[:80]}, but {source} has "
                    f"{'several such columns' if matches else 'no such column'}.",
                    f"Choose from {listed(matches or columns)}. For plain braces, write {{{{ }}}}.",
                )
        if not names:
            hint = f" For a file, use {option('prompt_file')}."
            raise usage_error(
                f"the prompt names no column of {source}, so all rows would get the same one.",
                f"Put one of {listed(columns)} in single braces, such as {{{columns[-1]:.60}}}."
                + (hint if os.path.isfile(self._text) else ""),
            )
        texts[-1] += self._text[end:]
        self._texts, self._names = texts, names


def _cells(columns: pa.RecordBatch, name: str) -> list[str]:
    """Return a column as text. Typed values lose the zeros that only their type added."""
    import pyarrow as pa
    import pyarrow.compute as pc

    from p2pfleet.tables.outputs.cell_text import plain_text
    from p2pfleet.tables.outputs.periods import with_periods

    column = with_periods(columns[name], columns.field(name))
    text = plain_text(column)
    if pa.types.is_floating(column.type):
        text = pc.replace_substring_regex(text, r"\.0$|^nan$", "")
    elif pa.types.is_timestamp(column.type) or pa.types.is_time(column.type):
        text = pc.replace_substring_regex(text, r" 00:00:00(\.0+)?$|\.0+$", "")
    cells: list[str] = text.fill_null("").to_pylist()
    return cells


def _value_text(value: object) -> str:
    value = value.tolist() if isinstance(value, np.ndarray) else value
    if isinstance(value, list | tuple | dict):
        return json.dumps(value, ensure_ascii=False, default=str)
    text = str(value)
    is_missing = not isinstance(value, str) and text in ("None", "nan", "NaT", "<NA>")
    return "" if is_missing else text
