"""Recordings as the input of a task.

``reader`` decodes them, and ``windows`` gives each window a row. ``waveforms`` feeds windows to a
classifier or an encoder, and ``detections`` makes columns of its outputs.
"""

from p2pfleet.jobs.task_options import FOR_SOUND
from p2pfleet.jobs.tasks.medium import Medium

SOUND_SUFFIXES = (
    ".wav", ".flac", ".mp3", ".ogg", ".opus", ".m4a", ".mp4", ".mkv", ".oga", ".aif", ".aiff",
    ".aifc", ".au", ".w64", ".rf64", ".bwf", ".caf", ".aac", ".ac3", ".amr", ".wma", ".wv", ".m4b",
    ".m4v", ".mka", ".mov", ".webm", ".avi", ".wmv", ".flv", ".mpg", ".mpeg", ".mts", ".3gp",
)  # fmt: skip
SOUNDS = Medium(
    "recordings", "window", FOR_SOUND, SOUND_SUFFIXES, windowed=True, ignores=("fast_decode",)
)
