"""Recognise the pictures among the values of rows, and keep them in their place in a message."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.wire.generation import PackedTile
from p2pfleet.tables.inputs.formats.table import add_note, is_missing
from p2pfleet.tasks.medium import (
    EITHER_ENCODER,
    PICTURE_ENCODER,
    PICTURE_SUFFIXES,
    SEEING_MODELS,
    TEXT_ENCODER,
)
from p2pfleet.tasks.sources import BadItem, cell_file

SUFFIXES = (*PICTURE_SUFFIXES, ".pdf")
INLINE = re.compile(r"data:image/[\w.+-]+;base64,|(?=iVBORw0KGgo|/9j/4|/9j/2)")
"""What precedes a picture in base64: the head of an address, or nothing before PNG and JPEG."""
_ADDRESS = re.compile(r"https?://\S+$")
_MAGIC = re.compile(
    rb"\x89PNG|\xff\xd8\xff|GIF8|%PDF|II[*+]\x00|MM\x00[*+]|RIFF....WEBP|BM....\x00\x00\x00\x00"
    rb"|....ftyp(avi|he[iv]|m[is]f1)|\x00\x00\x00\x0c(jP|JXL)|\xff\x0a|\xff\x4f\xff\x51|P[4-6]\s",
    re.DOTALL,
)


@dataclass(frozen=True, eq=False)
class Picture:
    """A picture that is not loaded yet.

    Attributes:
        source: A path, a file's bytes, those in base64, a PIL image or an array.
        page: Its number in a PDF or TIFF file, from 1; 0 if the file was not split.
    """

    source: object
    page: int = 0


class BadPage(BadItem):
    """A document cannot be read from this ``page`` on."""

    page = 0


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
        return _MAGIC.match(value) is not None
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
    return len(name.split()) == 1 or os.path.isfile(str(cell_file(name, folder)))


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
            P2pfleetError: The values are pictures, and the model cannot see.
        """
        present = [one for one in values if not _is_empty(one)]
        if has_data := any(map(is_picture, present)):
            self.encoder = PICTURE_ENCODER
            self._refuse_if_blind()
        if present and name not in self._of_names:
            has_names = self._takes_names and self._are_names(present, folder)
            self._of_names[name] = has_data or (has_names and not self._blind)
            if has_names and self.encoder == TEXT_ENCODER:
                self.encoder = EITHER_ENCODER
            if has_names and self._blind:
                self._warn(name, f"{self._blind} cannot be shown any. Use {SEEING_MODELS}")
        every = self._of_names.get(name)
        return [self._picture(one, folder) if every or is_picture(one) else None for one in values]

    def unused(self, name: str, values: Sequence[object], folder: Path) -> None:
        """Refuse or report pictures that are taken as whole prompts, which ask for nothing."""
        present = [one for one in values if not _is_empty(one)]
        if any(map(is_picture, present)):
            raise usage_error(
                "the input has pictures, but no prompt for them.",
                f"Give one with {option('prompt')}, and name a table's column in it in braces.",
            )
        if present and name not in self._of_names:
            self._of_names[name] = False
            if self._takes_names and self._are_names(present, folder):
                self._warn(name, f"only {option('prompt')} shows them to a model")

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
    def _are_names(values: Sequence[object], folder: Path) -> bool:
        return 2 * sum(_is_name(one, folder) for one in values) >= len(values)

    def _refuse_if_blind(self) -> None:
        if self._blind:
            raise usage_error(
                f"the input has pictures, but {self._blind} cannot be shown any.",
                f"Use {SEEING_MODELS}. If it is one, name the original model and give "
                f"{option('pictures', True)}, or convert it with --pictures.",
            )

    def _warn(self, name: str, reason: str) -> None:
        add_note(
            self._warnings,
            f"the model reads only the names of the pictures in {name!r:.80}, because {reason}. "
            f"If you mean the names, give {option('pictures', False)}.",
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


def _is_empty(value: object) -> bool:
    is_blank = isinstance(value, str) and not value.strip()
    return is_blank or is_missing(value) or isinstance(value, BadItem)
