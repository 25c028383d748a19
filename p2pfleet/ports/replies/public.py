"""Replies with the figures and the names that a project's public page shows."""

from typing import NotRequired, TypedDict

import msgspec

from p2pfleet.core.model.amounts import ITEMS, Size, amount_text, progress_text
from p2pfleet.ports.control import ControlMethod


class Progress(msgspec.Struct, frozen=True):
    """A job whose ``items`` and ``done`` are amounts of a ``kind`` (``core/model/amounts.py``).

    Attributes:
        exact: Otherwise at least ``done`` has a result or, if ``estimated``, about that much.
        size: How well ``items`` is known.
        stopped: It has ended before it was completed.
    """

    name: str
    purpose: str
    completed: bool
    items: int
    done: int
    exact: bool
    kind: str = ITEMS
    size: Size = "exact"
    estimated: bool = False
    stopped: bool = False

    @property
    def percent(self) -> int:
        """The share that is done, rounded down."""
        return 100 * self.done // max(1, self.items)

    @property
    def text(self) -> str:
        """The progress as a phrase, such as ``at least 120 of 300 texts``."""
        if self.completed and self.done == self.items:
            return amount_text(self.kind, self.items)
        how = "about " if self.estimated else "" if self.exact else "at least "
        return how + progress_text(self.kind, self.done, self.items, self.size)


class Leader(msgspec.Struct, frozen=True):
    """A named volunteer's accepted results: their operations, and their amounts by kind."""

    name: str
    operations: int
    amounts: dict[str, int]


class Work(msgspec.Struct, frozen=True):
    """The final results by kind, each once. There are ``more_helpers`` if statements omit some."""

    amounts: dict[str, int] = {}
    helpers: int = 0
    more_helpers: bool = False
    leaders: tuple[Leader, ...] = ()


class Tabs(msgspec.Struct, frozen=True):
    """The visitors' tabs that are connected, and the largest model that a new one would get.

    ``engine_failed``: The node's last attempt to download the tabs' engine failed.
    ``no_job_suits``: Public jobs are open, but tabs can compute none of them.
    """

    online: int
    download_bytes: int
    engine_failed: bool = False
    no_job_suits: bool = False


class PublicView(TypedDict):
    """See ``node.project.figures.page``."""

    online: int
    jobs: tuple[Progress, ...]
    work: Work | None
    visitors: Tabs | None
    disk_full: NotRequired[bool]


class NameLeft(msgspec.Struct, frozen=True):
    """The ``pages`` that may still show a withdrawn name, and all ``peers`` that may have it."""

    pages: list[str]
    peers: list[str]


WITHDRAW_NAME = ControlMethod[NameLeft]("withdraw_name")
PUBLIC = ControlMethod[PublicView]("public")
HEALTH = ControlMethod[tuple[str, ...]]("health")
