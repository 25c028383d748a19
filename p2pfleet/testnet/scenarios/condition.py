"""The result of checking one condition of a scenario."""

from __future__ import annotations

import msgspec


class Condition(msgspec.Struct, frozen=True):
    """Something that must hold, whether it did, and what was seen."""

    what: str
    held: bool
    seen: str
