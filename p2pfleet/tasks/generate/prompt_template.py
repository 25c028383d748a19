"""Make each row's prompt from a text with the names of columns in braces."""

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tables.inputs.formats.table import Table, listed, matching
from p2pfleet.tasks.generate.pictures.cells import Cell, Illustrated, PictureCells
from p2pfleet.tasks.pages.documents import BadPage, Picture
from p2pfleet.tasks.sources import BadItem, Chunk
from p2pfleet.tasks.text.encoder import text_of

_BRACES = re.compile(r"\{\{[^{}]*\}\}|\{[^{}]*\}|[{}]")
_DOUBLED_BRACES = re.compile(r"\{\{|\}\}|\{[^{}]*\}|[{}]")
_EXAMPLE = re.compile(r"""^[\s.…]*$|["“”„\n]|^\s*['‘]""")
"""Between braces, this is no mistyped name but an example of JSON."""
_LATER_CHARACTERS_MAX = 500
_SHOWN_CHARACTERS = 300
_IMAGE = "image"


class PromptTemplate:
    """Replaces each ``{name}`` in ``text`` by the row's value, which is never interpreted.

    Doubled braces stand for single ones, as in Python. A text with an example of JSON in single
    braces is taken as it was typed. An item that is a text or a file has the name ``text``.
    A picture has the name ``image``, and comes first if the text does not name it.

    Attributes:
        mentions: What may be the names of columns in the text.
    """

    def __init__(self, text: str, pictures: PictureCells) -> None:
        self._pictures, self._first = pictures, ""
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
        usable = [at for at, item in enumerate(chunk.items) if not isinstance(item, BadItem)]
        rows = dict(zip(usable, self._rows(chunk, usable), strict=True))
        for at, item in enumerate(chunk.items):
            values = rows.get(at, [item])
            fault = next((one for one in values if isinstance(one, BadItem)), None)
            if fault and (page := max(getattr(one, "page", 0) for one in values)):
                fault = BadPage(*fault.args)  # another cell of this page's row is unusable
                fault.page = page
            yield fault or self._joined(values)

    def notes(self, finished: bool = True) -> Iterator[str]:
        """Say what the user may want to change. Counts wait until all rows are ``finished``."""
        if self._first:
            yield f"the first prompt is {self._first}"
        if self._gaps and finished:
            yield f"an empty cell leaves a gap in {self._gaps:,} of the prompts"
        if (later := sum(map(len, self._texts[1:]))) > _LATER_CHARACTERS_MAX:
            yield (
                f"{later:,} characters of the prompt follow its first column, and are computed for "
                "each row; before that column they would be computed once"
            )

    def _rows(self, chunk: Chunk, usable: Sequence[int]) -> Iterator[Sequence[Any]]:
        """Yield the texts, pictures or faults for the names, in each ``usable`` row."""
        from p2pfleet.tasks.generate.cell_words import column_texts, value_text

        items: list[Any] = [chunk.items[at] for at in usable]
        if not self._format:
            yield from self._of_items(items, chunk.folder)
            return
        columns = []
        for place, name in enumerate(self._names):
            cells = [item[place] for item in items]
            pictures = self._pictures.column(name, cells, chunk.folder)
            if self._format == "records" or all(pictures):
                texts = [one or value_text(cell) for one, cell in zip(pictures, cells, strict=True)]
            else:
                every = column_texts(chunk.columns[name], chunk.columns.field(name))
                texts = [one or every[at] for one, at in zip(pictures, usable, strict=True)]
            columns.append(texts)
        yield from zip(*columns, strict=True)

    def _of_items(self, items: Sequence[object], folder: Path) -> Iterator[Sequence[Any]]:
        plain = [None if isinstance(one, Mapping) else one for one in items]
        pictures = self._pictures.column("the input", plain, folder)
        for item, picture in zip(items, pictures, strict=True):
            try:
                if isinstance(item, Mapping):
                    yield self._of_record({str(name): one for name, one in item.items()}, folder)
                elif picture is None:
                    yield self._of_record({"text": text_of(item)}, None)
                else:
                    yield self._of_picture(picture)
            except BadItem as fault:
                yield [fault]

    def _of_record(self, row: Mapping[str, object], folder: Path | None) -> list[Any]:
        """Without a ``folder``, the values are known to be texts."""
        from p2pfleet.tasks.generate.cell_words import value_text

        if not self._names:
            self._parse(list(row), "the first item")
        cells = [(name, row.get(name)) for name in self._names]
        return [
            (folder and self._pictures.column(name, [cell], folder)[0]) or value_text(cell)
            for name, cell in cells
        ]

    def _of_picture(self, picture: Cell) -> list[Cell]:
        if not self._names:
            names = [_IMAGE, "text"]
            if not any(matching(one, names) for one in self.mentions):
                self._text = f"{{{_IMAGE}}}{self._text}"
            self._parse(names, "a picture")
        return [picture] * len(self._names)

    def _joined(self, values: Sequence[Any]) -> str | BadItem:
        filled = [not isinstance(value, str) or bool(value.strip()) for value in values]
        if not any(filled):
            return BadItem(f"there is no value in {listed(list(dict.fromkeys(self._names)))}")
        self._gaps += not all(filled)
        parts: list[Any] = [self._texts[0]]
        for value, text in zip(values, self._texts[1:], strict=True):
            space = "" if isinstance(value, str) else " "  # that only sets a picture's name apart
            several = value if isinstance(value, tuple) else [value]
            parts[-1:] = parts[-1].rstrip(space), *several, text.lstrip(space)
        if not self._first:
            whole = "".join("[picture]" if isinstance(one, Picture) else one for one in parts)
            half = _SHOWN_CHARACTERS // 2
            self._first = repr(
                whole if len(whole) <= 2 * half else f"{whole[:half]} ... {whole[-half:]}"
            )
        return (
            Illustrated(parts) if any(isinstance(one, Picture) for one in parts) else "".join(parts)
        )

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
