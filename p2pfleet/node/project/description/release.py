"""The release that a project's owner runs, as an entry of the description's ``addresses``.

Release 0.3.0 refuses a description with a further field, but skips an address that it cannot dial.
"""

from __future__ import annotations

from collections.abc import Iterable

from p2pfleet.core.rules.hosts import HOST_PREFIX
from p2pfleet.core.rules.required import RELEASE, Required
from p2pfleet.core.wire.messages import PROJECT_ADDRESSES_MAX

_PREFIX = "/p2pfleet/"


def without_release(entries: Iterable[str]) -> tuple[str, ...]:
    """Return the entries that are addresses or name a host."""
    return tuple(
        one for one in entries if one.startswith(HOST_PREFIX) or not one.startswith(_PREFIX)
    )


def with_release(entries: Iterable[str], release: str, required: Required) -> tuple[str, ...]:
    """Return the entries with this requirement, and with ``release`` unless the list is full."""
    found = (*without_release(entries), *required.entries)
    return (*found, _PREFIX + release) if len(found) < PROJECT_ADDRESSES_MAX else found


def release_in(entries: Iterable[str]) -> str:
    """Return the first release that the entries name; empty if none is a version number."""
    named = (one.removeprefix(_PREFIX) for one in entries if one.startswith(_PREFIX))
    return next(filter(RELEASE.fullmatch, named), "")
