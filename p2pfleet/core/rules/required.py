"""The versions that a project requires, as entries of its description (``protocol/projects.md``).

A description is signed and stored, so it takes no further field.
"""

import base64
import re
from functools import lru_cache

import msgspec
from packaging.version import Version

from p2pfleet.core.model.capability import version_at_least
from p2pfleet.core.model.labels import LINE

RELEASE = re.compile(r"(\d{1,6})\.(\d{1,6})\.(\d{1,6})(?:(\.dev|a|b|rc)(\d{1,6}))?", re.ASCII)
RUNTIME = re.compile(r"\d{1,6}(\.\d{1,6}){0,3}", re.ASCII)
REASON_BYTES = 360
"""With the longest versions, this fills ``_PARTS`` entries."""
_PREFIX = "/p2pfleet/require/"
_PARTS, _PART_CHARS = 3, 180


class Required(msgspec.Struct, frozen=True):
    """The lowest versions that may compute; empty if any may. ``reason`` is the owner's text."""

    release: str = ""
    onnxruntime: str = ""
    reason: str = ""

    def __bool__(self) -> bool:
        return bool(self.release or self.onnxruntime)

    @property
    def text(self) -> str:
        """The words that complete "the project requires"."""
        named = (("p2pfleet", self.release), ("onnxruntime", self.onnxruntime))
        return " and ".join(f"{name} {one} or newer" for name, one in named if one) or "nothing"

    @property
    def entries(self) -> tuple[str, ...]:
        """The entries of ``addresses`` that state it."""
        reason = base64.urlsafe_b64encode(self.reason.encode()).decode()
        text = f"{self.release}/{self.onnxruntime}/{reason}" if self else ""
        starts = enumerate(range(0, len(text), _PART_CHARS))
        return tuple(f"{_PREFIX}{part}/{text[at : at + _PART_CHARS]}" for part, at in starts)

    def with_runtime(self, onnxruntime: str) -> Required:
        """Return the requirement with the higher of its own ONNX Runtime and this one."""
        if is_any(onnxruntime) or version_at_least(self.onnxruntime, onnxruntime):
            return self
        return Required(self.release, onnxruntime, self.reason)

    def unmet(self, release: str, onnxruntime: str) -> Required:
        """Return the part that these versions do not meet. An unknown version meets nothing."""
        recent = release and not is_newer(self.release, release)
        fits = version_at_least(onnxruntime, self.onnxruntime)
        return Required("" if recent else self.release, "" if fits else self.onnxruntime)


FLOOR = Required("0.8.0.dev0", "", "Earlier releases hand a job's inputs to anybody who asks.")
"""The first release whose nodes take part. Each description states it, so that older nodes stop
and notify their users. For all others it requires nothing."""


@lru_cache(maxsize=32)
def required_in(entries: tuple[str, ...]) -> Required:
    """Return what the entries require. A malformed field is empty, and the others still count."""
    text = ""
    for prefix in (f"{_PREFIX}{part}/" for part in range(_PARTS)):
        text += next((one.removeprefix(prefix) for one in entries if one.startswith(prefix)), "")
    release, runtime, encoded, *_ = *text.split("/"), "", ""
    try:
        reason = base64.b64decode(encoded, b"-_", validate=True).decode()
    except ValueError:
        reason = ""
    found = Required(
        release if RELEASE.fullmatch(release) and release != FLOOR.release else "",
        runtime if RUNTIME.fullmatch(runtime) else "",
        reason if re.match(LINE, reason) else "",
    )
    return found if found or release != FLOOR.release else Required()


def is_any(onnxruntime: str) -> bool:
    """Whether a required version is 0, which requires nothing."""
    return not onnxruntime.strip("0.")


def release_of(software: str) -> str:
    """Return the release in a peer record's ``software``, without a local suffix; else nothing."""
    found = RELEASE.match(software.removeprefix("p2pfleet/"))
    return found[0] if found else ""


def is_newer(release: str, than: str) -> bool:
    """Compare two version numbers as PEP 440 does; false if either is none."""
    are_valid = RELEASE.fullmatch(release) and RELEASE.fullmatch(than)
    return bool(are_valid) and Version(release) > Version(than)
