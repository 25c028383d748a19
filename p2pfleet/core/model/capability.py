"""Sandbox capabilities, probed at start-up, shown to the owner and signed for peers."""

import re
from typing import Annotated, Literal

from msgspec import Meta
from packaging.version import parse

from p2pfleet.core.model.packed import Packed

Grade = Literal["A", "B", "C", "none"]
"""How strongly untrusted models are confined (``protocol/volunteers.md``).

A: fully. B: without user namespaces. C: the system lacks these mechanisms, so only trusted
publishers' jobs run. none: a required mechanism fails, so nothing runs.
"""

NumericClass = Annotated[bytes, Meta(max_length=32)]
"""SHA-256 of the numeric probe's results, or empty. Equal classes should compute equal bytes."""

RuntimeVersion = Annotated[str, Meta(max_length=32)]


Version = Annotated[str, Meta(max_length=32, pattern=r"^[0-9]{1,6}(\.[0-9]{1,6}){0,3}\Z")]
"""A required version: one to four numbers, separated by dots."""


_NUMBERS = re.compile(r"[0-9]+(?:\.[0-9]+){0,3}")


def version_at_least(version: str, minimum: str) -> bool:
    """Compare the first four numbers, ignoring suffixes. An unparsable version fails."""
    have, want = _NUMBERS.match(version), _NUMBERS.match(minimum)
    if have is None or want is None:
        return False
    return parse(have.group()) >= parse(want.group())


class Capability(Packed, frozen=True):
    """A node's grade, its numeric class and its version of onnxruntime (like ``1.32.0``)."""

    grade: Grade
    numeric_class: NumericClass
    onnxruntime: RuntimeVersion
