"""The reply from which a project's public page takes its figures."""

from typing import TypedDict

import msgspec

from p2pfleet.ports.control import ControlMethod


class Progress(msgspec.Struct, frozen=True):
    """A public job. ``done`` items have a result; unless ``exact``, at least that many do."""

    name: str
    purpose: str
    completed: bool
    items: int
    done: int
    exact: bool


class Tabs(msgspec.Struct, frozen=True):
    """The visitors' tabs that are connected, and the largest model that a new one would get.

    ``engine_failed``: The node's last attempt to download the tabs' engine failed.
    """

    online: int
    download_bytes: int
    engine_failed: bool = False


class PublicView(TypedDict):
    """See ``node.owner.public_figures``."""

    online: int
    jobs: tuple[Progress, ...]
    work: dict[str, int] | None
    visitors: Tabs | None


PUBLIC = ControlMethod[PublicView]("public")
