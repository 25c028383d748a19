"""Scale and cut a picture as the processors of transformers do, and write its placeholders.

The converter writes a model's settings into ``pictures.json``, and checks this against them.
"""

import math
from typing import NamedTuple

import msgspec
from PIL import Image

from p2pfleet.sandbox.inside.generation.pictures import TILE_PIXELS_MAX
from p2pfleet.tasks.sources import BadItem

PAGE_SIDE = 2048
"""The longer side of a page of a PDF file, for a model that takes any size."""
_AROUND = "<fake_token_around_image>"
_MOST_STRETCH = 200


class Cut(NamedTuple):
    """A picture's ``tiles`` and its ``text``. The other fields are those of a ``PackedTile``."""

    tiles: list[Image.Image]
    tokens: int
    grid: int
    text: str


class Idefics3(msgspec.Struct, frozen=True):
    """Squares of one ``side`` from a picture whose longer side is ``longest``, then the whole."""

    token: str
    resample: int
    side: int
    longest: int
    splits: bool
    tokens: int

    def cut(self, picture: Image.Image, most: int | None) -> Cut:
        """Return the tiles, with a longer side of at ``most`` so many pixels."""
        side, longest = self.side, min(self.longest, most or self.longest)
        ratio = picture.width / picture.height
        short = int(longest / ratio if ratio >= 1 else longest * ratio)
        size = [longest, max(1, short + short % 2)][:: 1 if ratio >= 1 else -1]
        picture = picture.resize((size[0], size[1]), self.resample)
        tiles, text, placeholders = [], "", self.token * self.tokens
        if self.splits and longest > side:
            whole, ratio = math.ceil(longest / side) * side, picture.width / picture.height
            short = math.ceil(int(whole / ratio if ratio >= 1 else whole * ratio) / side) * side
            size = [whole, max(side, short)][:: 1 if ratio >= 1 else -1]
            picture = picture.resize((size[0], size[1]), self.resample)
            for row, top in enumerate(range(0, picture.height, side), 1):
                for column, left in enumerate(range(0, picture.width, side), 1):
                    tiles.append(picture.crop((left, top, left + side, top + side)))
                    text += f"{_AROUND}<row_{row}_col_{column}>{placeholders}"
                text += "\n"
            text += "\n"
        tiles.append(picture.resize((side, side), self.resample))
        return Cut(tiles, self.tokens, 0, f"{text}{_AROUND}<global-img>{placeholders}{_AROUND}")


class Qwen(msgspec.Struct, frozen=True):
    """One tile, whose sides are multiples of ``step`` and whose ``area`` is within two bounds."""

    token: str
    resample: int
    step: int
    area: tuple[int, int]
    longest: int = PAGE_SIDE

    def cut(self, picture: Image.Image, most: int | None) -> Cut:
        """Return the tile, with a longer side of at ``most`` about so many pixels."""
        (width, height), step = picture.size, self.step
        if max(picture.size) > _MOST_STRETCH * min(picture.size):
            raise BadItem(f"one side of the picture is over {_MOST_STRETCH} times the other")
        least, largest = self.area[0], min(self.area[1], TILE_PIXELS_MAX)
        if most is not None:
            largest = min(largest, most * most * min(picture.size) // max(picture.size))
        columns, rows = round(width / step), round(height / step)
        if columns * rows * step**2 > largest:
            factor = math.sqrt(width * height / max(1, largest))
            columns, rows = (max(1, math.floor(one / factor / step)) for one in picture.size)
        elif columns * rows * step**2 < least:
            factor = math.sqrt(min(least, largest) / (width * height))
            columns, rows = (math.ceil(one * factor / step) for one in picture.size)
        tile = picture.resize((columns * step, rows * step), self.resample)
        return Cut([tile], columns * rows, columns, self.token * (columns * rows))
