"""Turn the pictures of a prompt into its tokens and tiles."""

import base64
import binascii
import hashlib
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice

import msgspec
import numpy as np
from PIL import Image, ImageChops

from p2pfleet.core.wire.generation import PackedTile
from p2pfleet.models import ModelSource
from p2pfleet.sandbox.inside.generation.pictures import pack
from p2pfleet.tasks.generate.pictures.blank import is_blank
from p2pfleet.tasks.generate.pictures.cells import INLINE, Shown
from p2pfleet.tasks.generate.pictures.tiling import Idefics3, Qwen
from p2pfleet.tasks.model_config import interpreting, read_json
from p2pfleet.tasks.options import GenerateOptions
from p2pfleet.tasks.pages.documents import PDF, Picture, document_format
from p2pfleet.tasks.pages.reader import PageReader
from p2pfleet.tasks.pictures.pixel_range import brightest, fitted_white, to_8_bits
from p2pfleet.tasks.pictures.reader import Pixels, load, opaque
from p2pfleet.tasks.sources import BadItem


class Sight:
    """Shows pictures to ``model`` as the task's ``options`` say. Close it after the last."""

    def __init__(self, model: ModelSource, options: GenerateOptions) -> None:
        settings = read_json(model, "pictures.json")
        with interpreting(model, "pictures.json"):
            kind: type[Qwen | Idefics3] = Qwen if "area" in settings else Idefics3
            self._tiling = msgspec.convert(settings, kind)
        self._options, self._pages = options, PageReader()

    def close(self) -> None:
        """Close the last document."""
        self._pages.close()

    def own_length(self, pictures: Sequence[Picture]) -> int:
        """Return how many letters and digits the text of the pages among ``pictures`` has."""
        length = 0
        for page in (one for one in pictures if one.page and document_format(one.source) == PDF):
            with suppress(BadItem):
                length += sum(map(str.isalnum, self._pages.text(page)))
        return length

    def show(
        self,
        tokens: list[int],
        pictures: Sequence[Picture],
        spell: Callable[[str], list[int]],
        may_skip: bool,
    ) -> Shown | None:
        """Expand the one placeholder that the chat template has written for each picture.

        Args:
            spell: Returns the tokens of a text.
            may_skip: Return ``None`` if all pictures are blank.

        Raises:
            BadItem: A picture cannot be read.
        """
        (placeholder,) = spell(self._tiling.token)
        if tokens.count(placeholder) != len(pictures):
            raise BadItem("the chat template does not give each picture one place")
        found, tiles, digest = list[int](), list[PackedTile](), hashlib.sha256()
        are_blank, each = may_skip and self._options.skip_blank, iter(pictures)
        for token in tokens:
            if token != placeholder:
                found.append(token)
                continue
            picture = self._load(next(each))
            are_blank = are_blank and is_blank(picture)
            cut, first = self._tiling.cut(picture, self._options.longest_side), len(found)
            found += spell(cut.text)
            for tile in cut.tiles:
                pixels, first = self._pixels(tile), found.index(placeholder, first)
                tiles.append(PackedTile(first, cut.tokens, cut.grid, pixels.shape, pack(pixels)))
                digest.update(repr(pixels.shape).encode() + pixels.tobytes())
                first += cut.tokens
        return None if are_blank else Shown(found, tiles, digest.hexdigest())

    def _load(self, picture: Picture) -> Image.Image:
        """Return an upright picture in grey or RGB, without transparency."""
        with warnings.catch_warnings(action="ignore"):  # Pillow's, of sizes that load() checks
            found = self._read(picture)
        if isinstance(found, np.ndarray):
            white = fitted_white(found.dtype.name, brightest(found))
            found = Image.fromarray(to_8_bits(found, white))
        found = opaque(found)
        if found.mode not in ("1", "L") and not self._options.greys:
            found = found.convert("RGB")
        if found.mode != "RGB" or self._options.greys or _is_grey(found):
            found = found.convert("L")
        return found.rotate(-self._options.rotate, expand=True)

    def _read(self, picture: Picture) -> Pixels:
        source, page = picture.source, picture.page
        if isinstance(source, str):
            try:
                source = base64.b64decode(INLINE.sub("", source[:128], 1) + source[128:])
            except binascii.Error, ValueError:
                raise BadItem("the picture's data is not valid base64") from None
        if not document_format(source):
            return load(source)
        if not page:
            first, *others = islice(self._pages.pages(source), 2)
            if isinstance(first, BadItem):
                raise first
            if others:
                raise BadItem("a file of several pages must be the only document in a table's row")
            picture = first
        longest = min(self._tiling.longest, self._options.longest_side or self._tiling.longest)
        return self._pages.pixels(picture, longest)

    def _pixels(self, tile: Image.Image) -> np.ndarray[tuple[int, ...], np.dtype[np.uint8]]:
        if shades := self._options.greys:
            step = 255 / (shades - 1)
            tile = tile.point([round(round(value / step) * step) for value in range(256)])
        return np.atleast_3d(np.asarray(tile))


def _is_grey(picture: Image.Image) -> bool:
    red, *others = picture.split()
    return not any(ImageChops.difference(red, one).getbbox() for one in others)
