"""Recognise the pictures among the values of rows, and keep them in their place in a message."""

import ast
import json
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.core.wire.generation import PackedTile
from p2pfleet.tables.inputs.formats.table import add_note, is_missing
from p2pfleet.tasks.medium import (
    EITHER_ENCODER,
    PICTURE_ENCODER,
    PICTURE_SUFFIXES,
    PICTURES,
    SEEING_MODELS,
    TEXT_ENCODER,
    TEXTS,
)
from p2pfleet.tasks.pages.documents import BadPage, Picture, document_format
from p2pfleet.tasks.sources import BadItem, cell_file

SUFFIXES = (*PICTURE_SUFFIXES, ".pdf")
INLINE = re.compile(
    r"data:(?:image/[\w.+-]+|application/pdf);base64,"
    r"|(?=iVBORw0KGgo|/9j/[42]|R0lGOD[ld]h|UklGR.{6}XRUJQ|SUkqA|TU0AK|JVBERi0)"
)
"""What precedes a picture in base64: the head of an address, or nothing before the data."""
_ADDRESS = re.compile(r"https?://\S+$")
_IN_TEXT = re.compile(rf"(?i)({'|'.join(map(re.escape, SUFFIXES))})['\"]|['\"]data:(image|app)")
_NAMED_LIKE_PICTURES = re.compile(r"(?i)(image|img|picture|photo|scan|thumbnail)s?([_ ]?urls?)?")
_NAME_WORDS = 3
"""A name without a folder has at most so many plain words. More are a sentence."""
_MAGIC = re.compile(
    rb"\x89PNG|\xff\xd8\xff|GIF8|RIFF....WEBP|BM....\x00\x00\x00\x00"
    rb"|....ftyp(avi|he[iv]|m[is]f1)|\x00\x00\x00\x0c(jP|JXL)|\xff\x0a|\xff\x4f\xff\x51|P[4-6]\s",
    re.DOTALL,
)


Cell = Picture | BadItem | tuple[Picture, ...]

SHORT_CHUNKS = replace(TEXTS, plural="texts and pictures", chunk=4, sample=(8, 2))
"""Rows whose cells may be pictures. The units of a chunk are in memory together, and a colour page
has up to 13 MB."""
PICTURE_FILES = replace(SHORT_CHUNKS, plural="pictures", suffixes=SUFFIXES, select=PICTURES.select)
"""The same, where a folder's files are the pictures."""


class Shown(NamedTuple):
    """A prompt's ``tokens`` with its ``tiles``. The ``digest`` does not depend on their packing."""

    tokens: list[int]
    tiles: Sequence[PackedTile] = ()
    digest: str = ""


class Illustrated(str):
    """The content of a message with pictures. As a string, it is the text without them."""

    parts: tuple[str | Picture, ...]

    def __new__(cls, parts: Iterable[str | Picture]) -> Illustrated:
        joined: list[str | Picture] = []
        for part in (one for one in parts if one):
            if isinstance(part, str) and joined and isinstance(joined[-1], str):
                joined[-1] += part
            else:
                joined.append(part)
        made = super().__new__(cls, "".join(one for one in joined if isinstance(one, str)))
        made.parts = tuple(joined)
        return made

    def __add__(self, text: str) -> Illustrated:
        return Illustrated((*self.parts, text))

    def __radd__(self, text: str) -> Illustrated:
        return Illustrated((text, *self.parts))


def pictures_in(messages: Sequence[Mapping[str, str]]) -> list[Picture]:
    """Return the pictures of a conversation, in order."""
    parts = (part for one in messages for part in getattr(one["content"], "parts", ()))
    return [one for one in parts if isinstance(one, Picture)]


def page_of(prompt: Sequence[Mapping[str, str]] | BadItem) -> int:
    """Return the page for which a prompt was made; 0 if its row is no page."""
    if isinstance(prompt, BadItem):
        return prompt.page if isinstance(prompt, BadPage) else 0
    return max((one.page for one in pictures_in(prompt)), default=0)


def is_picture(value: Any) -> bool:
    """Whether ``value`` can only be meant as a picture. A text with a picture's name is not."""
    if isinstance(value, str):
        return (found := INLINE.match(value)) is not None and bool(found.end() or len(value) > 64)
    if isinstance(value, Mapping):  # as the library datasets stores one
        inner = value.get("bytes") or Path(str(value.get("path")))
        return value.keys() == {"bytes", "path"} and is_picture(inner)
    if isinstance(value, bytes):
        return bool(_MAGIC.match(value) or document_format(value))
    if isinstance(value, os.PathLike):
        return os.fsdecode(value).lower().endswith(SUFFIXES)
    is_array = getattr(value, "ndim", 0) in (2, 3) and str(value.dtype) in ("uint8", "uint16")
    return isinstance(value, Picture) or hasattr(value, "getexif") or is_array


def _is_name(value: object, folder: Path) -> bool:
    """Whether a text names a picture. A sentence that ends in a file's name does not."""
    if not isinstance(value, str) or len(name := value.strip()) > 1024:
        return False
    if not name.partition("?")[0].lower().endswith(SUFFIXES):
        return False
    words = sum(map(str.isalpha, name.split()))
    is_path = words <= _NAME_WORDS or ("\n" not in name and bool({*"/\\"} & {*name}))
    return is_path or os.path.isfile(str(cell_file(name, folder)))


def _members(value: Any) -> list[Any]:
    """Return the values of a cell that is a list, also if a text file has made a text of it."""
    if isinstance(value, str) and value.startswith(("[", "{")) and _IN_TEXT.search(value):
        for parse in (json.loads, ast.literal_eval):
            with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
                return _members(parse(value)) if value[0] == "[" else [parse(value)]
    is_list = isinstance(value, list | tuple) or getattr(value, "dtype", None) == "O"
    return list(value) if is_list else [value]


class PictureCells:
    """Decides which columns hold pictures, each by its first values.

    Args:
        model: The name of a model that cannot see; empty if it can, or is not known yet.
        wanted: The option ``pictures``.
        warnings: Receives the columns whose pictures the model does not get.

    Attributes:
        encoder: What the rows so far need of a model.
    """

    def __init__(self, model: str, wanted: bool | None, warnings: list[str]) -> None:
        self.encoder = PICTURE_ENCODER if wanted else TEXT_ENCODER
        self._blind, self._takes_names, self._warnings = model, wanted is not False, warnings
        self._of_names: dict[str, bool] = {}

    def column(self, name: str, values: Sequence[object], folder: Path) -> list[Any]:
        """Return each value's picture or fault; ``None`` for a value that is to be a text.

        Raises:
            P2pfleetError: The values are pictures or their names, and the model cannot see.
        """
        present = [one for one in values if not _is_empty(one)]
        present = [one for value in present for one in _members(value)]
        if has_data := any(map(is_picture, present)):
            self.encoder = PICTURE_ENCODER
            self._refuse_if_blind()
        if present and name not in self._of_names:
            has_names = self._takes_names and self._are_names(name, present, folder)
            self._of_names[name] = has_data or has_names
            if has_names and self.encoder == TEXT_ENCODER:
                self.encoder = EITHER_ENCODER
            if has_names and self._blind:
                raise _only_names(name, f"{self._blind} cannot be shown any", SEEING_MODELS)
        every = self._of_names.get(name)
        return [
            self._cell(members, folder) if every or any(map(is_picture, members)) else None
            for members in map(_members, values)
        ]

    def _cell(self, members: Sequence[object], folder: Path) -> Cell:
        found = [self._picture(one, folder) for one in members or [None]]
        pictures = tuple(one for one in found if isinstance(one, Picture))
        if len(pictures) < len(found):
            return next(one for one in found if isinstance(one, BadItem))
        return pictures if pictures[1:] else pictures[0]

    def unused(self, name: str, values: Sequence[object], folder: Path) -> None:
        """Refuse pictures that are taken as whole prompts, which ask for nothing."""
        present = [one for one in values if not _is_empty(one)]
        if any(map(is_picture, present)):
            raise usage_error(
                "the input has pictures, but no prompt for them.",
                f"Give one with {option('prompt')}, and name a table's column in it in braces.",
            )
        if present and name not in self._of_names:
            self._of_names[name] = False
            if self._takes_names and self._are_names(name, present, folder):
                raise _only_names(name, "there is no prompt for them", option("prompt"))

    def left_out(self, name: str) -> None:
        """Report a column that is named like pictures, beside that of the prompts."""
        if self._takes_names:
            add_note(
                self._warnings,
                f"the model does not get the pictures in the column {name!r}. Name it in "
                f"{option('prompt')}, or give {option('pictures', False)} if that is intended.",
            )

    def part(self, part: Mapping[str, Any]) -> Picture:
        """Return the picture in a part of a message. Raises :class:`BadItem`."""
        value = part.get("image_url") or part.get("image") or part.get("url")
        value = value.get("url") if isinstance(value, Mapping) and "url" in value else value
        if not is_picture(value):
            raise BadItem("a picture in a message must be inline data; no address is ever fetched")
        if self.encoder == TEXT_ENCODER:  # another model can still answer the other requests
            self.encoder = EITHER_ENCODER
        if self._blind:
            raise BadItem(
                f"{self._blind} is shown no pictures here; use {SEEING_MODELS}, with "
                f"{option('pictures', True)}"
            )
        return Picture(cell_file(value, Path()) if isinstance(value, Mapping) else value)

    @staticmethod
    def _are_names(column: str, values: Sequence[object], folder: Path) -> bool:
        addresses = _NAMED_LIKE_PICTURES.fullmatch(column) is not None
        names = (
            _is_name(one, folder) or (addresses and _ADDRESS.match(str(one))) for one in values
        )
        return 2 * sum(map(bool, names)) >= len(values)

    def _refuse_if_blind(self) -> None:
        if self._blind:
            raise usage_error(
                f"the input has pictures, but {self._blind} cannot be shown any.",
                f"Use {SEEING_MODELS}. If it is one, name the original model and give "
                f"{option('pictures', True)}, or convert it with --pictures. For the text of PDF "
                "files, name them as the input, and put {text} into the prompt.",
            )

    @staticmethod
    def _picture(value: object, folder: Path) -> Picture | BadItem:
        if _is_empty(value):
            return BadItem("the picture is missing")
        if isinstance(value, Picture):
            return value
        if isinstance(value, str) and _ADDRESS.match(value.strip()):
            return BadItem("no address is ever fetched; download the picture and give its path")
        is_inline = isinstance(value, str) and is_picture(value)
        return Picture(value if is_inline else cell_file(value, folder))


def _only_names(column: str, reason: str, remedy: str) -> P2pfleetError:
    return usage_error(
        f"the values of {column!r:.80} name pictures or PDF files, but {reason}.",
        f"Use {remedy}. If the model is to read only the names, give {option('pictures', False)}.",
    )


def _is_empty(value: object) -> bool:
    is_blank = isinstance(value, str) and not value.strip()
    return is_blank or is_missing(value) or isinstance(value, BadItem)
