"""A host's health: what it measures of itself, and the public summary at its health URL."""

import shutil
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec

from p2pfleet import __version__
from p2pfleet.config.page import PageConfig
from p2pfleet.core.wire.messages import HostHealth
from p2pfleet.durable_file import MIN_FREE_BYTES
from p2pfleet.node.project.web.tls_certificate import Renewal

HEALTH_PATH: Final = "health"
LOW_BYTES: Final = 2 * 2**30
"""A disk is nearly full below this, or below a tenth of its size if that is less."""
QUOTA_PERCENT: Final = 90
_STEP_BYTES: Final = 10**7


class Summary(msgspec.Struct, frozen=True):
    """The document at the health URL. Anybody may read it, so it has no paths and no figures."""

    ok: bool
    problems: tuple[str, ...]
    version: Annotated[str, msgspec.Meta(pattern=r"^[!-~]{1,64}\Z")]

    @classmethod
    def of(cls, *problems: str) -> Summary:
        """A long task fills the quota by design, so that alone must not alert a monitor."""
        return cls(set(problems) <= {"quota"}, problems, __version__)


def measure(folder: Path, page: PageConfig, unwritable: bool, quota_percent: int) -> HostHealth:
    """Look at the disk and the certificate of the host in ``folder``. Blocks."""
    free = total = 0  # some network drives say that too
    with suppress(OSError):
        total, _, free = shutil.disk_usage(folder)
    disk: Literal["ok", "low", "full"] = "ok"
    if unwritable or (total and free < MIN_FREE_BYTES):
        disk = "full"
    elif total and free < min(LOW_BYTES, max(total // 10, 2 * MIN_FREE_BYTES)):
        disk = "low"
    renewal = Renewal(folder, page)
    valid, problem = (renewal.validity(), renewal.problem()) if page.acme else (None, "")
    return HostHealth(
        disk,
        min(free - free % _STEP_BYTES, 2**53 - 1),
        min(max(quota_percent, 0), 100),
        0 if valid is None else int(valid.end * 1000),
        "".join(one for one in problem if one.isascii() and one.isprintable())[:200],
    )


def problems_of(health: HostHealth) -> tuple[str, ...]:
    """Name a host's problems as its health URL does."""
    found = {
        f"disk-{health.disk}": health.disk != "ok",
        "quota": health.quota_percent >= QUOTA_PERCENT,
        "certificate": bool(health.renewal),
    }
    return tuple(name for name, holds in found.items() if holds)
