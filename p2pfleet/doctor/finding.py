"""The input and result types of the doctor's checks."""

from pathlib import Path
from typing import Literal

import msgspec

from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import Advice
from p2pfleet.ports.replies.node import Status

Level = Literal["ok", "warning", "problem", "unknown"]


class Finding(msgspec.Struct, frozen=True):
    """``seen`` is what is the case, ``advice`` what to do about it (empty: nothing).

    A ``problem`` keeps the node from volunteering, a ``warning`` makes it worse at it; ``unknown``
    can be told only by a running node. ``project`` names the further project that it concerns.
    """

    check: str
    level: Level
    seen: str
    advice: str | Advice = ""
    project: str = ""


class CheckContext(msgspec.Struct, frozen=True):
    """What is examined: a data folder, its configuration (``None``: it has none that holds), and
    what the node that runs there says of itself (``None``: none runs)."""

    folder: Path
    config: NodeConfig | None = None
    status: Status | None = None

    @property
    def volunteers(self) -> bool:
        """Whether it is to run units: unless it is told otherwise."""
        return self.config is None or self.config.slots > 0
