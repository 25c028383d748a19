"""The media that a model can take. Their decoders are in ``text``, ``pictures`` and ``sound``."""

import os
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any

from p2pfleet.core.errors import option, usage_error, uses_keywords
from p2pfleet.core.model import amounts
from p2pfleet.tasks.options import FOR_PICTURES, FOR_SOUND, FOR_TEXT, TaskOptions

RAW_SUFFIXES = (
    ".3fr", ".arw", ".cr2", ".cr3", ".crw", ".dcr", ".dng", ".erf", ".gpr", ".iiq", ".kdc", ".mef",
    ".mos", ".mrw", ".nef", ".nrw", ".orf", ".pef", ".raf", ".rw2", ".rwl", ".sr2", ".srf", ".srw",
    ".x3f",
)  # fmt: skip
_PHOTO_SUFFIXES = (".jpg", ".jpeg", ".heic", ".heif", ".hif")
# A format whose package is missing gets an error with the remedy, instead of being skipped.
PICTURE_SUFFIXES = (
    ".png", ".tif", *_PHOTO_SUFFIXES, ".webp", ".avif", ".jxl", ".jpe", ".jfif", ".mpo", ".tiff",
    ".gif", ".bmp", ".ppm", ".pgm", ".pbm", ".pnm", ".jp2", ".j2k", *RAW_SUFFIXES,
)  # fmt: skip
SOUND_SUFFIXES = (
    ".wav", ".flac", ".mp3", ".ogg", ".opus", ".m4a", ".mp4", ".mkv", ".oga", ".aif", ".aiff",
    ".aifc", ".au", ".w64", ".rf64", ".bwf", ".caf", ".aac", ".ac3", ".amr", ".wma", ".wv", ".m4b",
    ".m4v", ".mka", ".mov", ".webm", ".avi", ".wmv", ".flv", ".mpg", ".mpeg", ".mts", ".3gp",
    ".mp2", ".mpa", ".mpga", ".mxf", ".gxf", ".ts", ".m2t", ".m2ts", ".vob", ".dv", ".wtv", ".asf",
    ".eac3", ".ec3", ".dts", ".ogv", ".spx", ".weba", ".3g2", ".3ga", ".ape", ".ra", ".rm",
)  # fmt: skip
CHUNK_TEXTS = 256
PICTURE_ENCODER, TEXT_ENCODER, EITHER_ENCODER = "picture encoder", "text encoder", "either encoder"
"""What an input needs of a model. The last is for prompts of which some work without pictures."""
SEEING_MODELS = (
    "a model of the families Idefics3, SmolVLM or Qwen3.5, such as "
    "hf:HuggingFaceTB/SmolVLM-256M-Instruct"
)


@dataclass(frozen=True, slots=True)
class Medium:
    """How one kind of item is named, which options it has, and how ``read_source`` reads it.

    Attributes:
        plural: What messages call the items.
        noun: What messages call a row of the job.
        kind: What volunteers are told that they work on.
        options: The group of the options that apply only to it.
        suffixes: The files to take from a folder.
        select: Returns those of a folder's files to read, and adds a note on the others.
        in_files: A table's cell holds a file or its path, not the item itself.
        chunk: The number of items to read at a time.
        sample: How many runs of consecutive items an estimate reads, and the items in each.
        windowed: An item becomes several rows, whose reader reports the progress.
        ignores: Options of other media that are accepted and have no effect.
        split: Turns chunks into ones with an item for each page.
        load: Replaces the pages in chunks by their texts or pixels.
    """

    plural: str
    noun: str
    kind: str
    options: str
    suffixes: tuple[str, ...]
    select: Callable[[list[str], list[str]], list[str]] = lambda names, notes: names
    in_files: bool = True
    chunk: int = 16
    sample: tuple[int, int] = (32, 4)
    windowed: bool = False
    ignores: tuple[str, ...] = ()
    split: Callable[[Generator[Any]], Generator[Any]] | None = None
    load: Callable[[Generator[Any]], Generator[Any]] = lambda chunks: chunks

    def check_options(self, model: str, task: TaskOptions, *refused: str) -> None:
        """Raise :class:`P2pfleetError` for an option of another medium, or a ``refused`` one."""
        others = {FOR_TEXT, FOR_PICTURES, FOR_SOUND} - {self.options}
        refused += ("pages",) if self.windowed and hasattr(task, "pages") else ()
        # On the command line, --window is a term of the job unless the model takes sound.
        ignored = self.ignores if uses_keywords() else (*self.ignores, "window")
        foreign = [name for name, one in task.declared().items() if one.group in others]
        for name in (*refused, *foreign):
            if name not in ignored and getattr(task, name):
                raise usage_error(f"{model} takes {self.options.lower()}.", f"Omit {option(name)}.")


def _without_raw_twins(found: list[str], notes: list[str]) -> list[str]:
    # A camera may save each shot twice.
    parts = {name: os.path.splitext(name.lower()) for name in found}
    shots = {stem for stem, suffix in parts.values() if suffix in _PHOTO_SUFFIXES}
    twins = {name for name, (stem, end) in parts.items() if end in RAW_SUFFIXES and stem in shots}
    if twins:
        notes.append(
            f"skipped raw files beside a photo of their name: {len(twins):,} ({min(twins)})"
        )
    return [name for name in found if name not in twins]


TEXTS = Medium(
    "texts", "row", amounts.TEXTS, FOR_TEXT, (".txt",), in_files=False, chunk=CHUNK_TEXTS,
    sample=(32, 128), ignores=("fast_decode", "pixel_range"),
)  # fmt: skip
PICTURES = Medium(
    "pictures", "picture", amounts.PICTURES, FOR_PICTURES, PICTURE_SUFFIXES, _without_raw_twins
)
SOUNDS = Medium(
    "recordings", "window", amounts.SOUND, FOR_SOUND, SOUND_SUFFIXES, chunk=1, sample=(6, 1),
    windowed=True, ignores=("fast_decode",),
)  # fmt: skip
