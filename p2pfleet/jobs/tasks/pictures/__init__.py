"""Pictures as the input of a task. ``reader`` decodes them, and ``encoder`` scales them."""

import os

from p2pfleet.jobs.task_options import FOR_PICTURES
from p2pfleet.jobs.tasks.medium import Medium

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


PICTURES = Medium("pictures", "picture", FOR_PICTURES, PICTURE_SUFFIXES, _without_raw_twins)
