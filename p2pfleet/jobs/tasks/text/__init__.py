"""Texts as the input of a task. ``encoder`` reads and tokenises them, as ``config`` says."""

from p2pfleet.jobs.task_options import FOR_TEXT
from p2pfleet.jobs.tasks.medium import Medium

CHUNK_TEXTS = 256
TEXTS = Medium(
    "texts", "row", FOR_TEXT, (".txt",), in_files=False, chunk=CHUNK_TEXTS,
    ignores=("fast_decode", "pixel_range"),
)  # fmt: skip
