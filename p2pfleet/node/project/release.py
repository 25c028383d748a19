"""The release that a project's owner runs, as an entry of the description's ``addresses``.

Release 0.3.0 refuses a description with a further field, but skips an address that it cannot dial.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from p2pfleet.core.rules.hosts import HOST_PREFIX
from p2pfleet.core.wire.messages import PROJECT_ADDRESSES_MAX

_PREFIX = "/p2pfleet/"
_STAGES = (".dev", "a", "b", "rc", "")
_RELEASE = re.compile(r"(\d{1,6})\.(\d{1,6})\.(\d{1,6})(?:(\.dev|a|b|rc)(\d{1,6}))?", re.ASCII)


def without_release(entries: Iterable[str]) -> tuple[str, ...]:
    """Return the entries that are addresses or name a host."""
    return tuple(
        one for one in entries if one.startswith(HOST_PREFIX) or not one.startswith(_PREFIX)
    )


def with_release(entries: Iterable[str], release: str) -> tuple[str, ...]:
    """Return the entries with ``release`` instead of an earlier one, unless the list is full."""
    found = without_release(entries)
    return (*found, _PREFIX + release) if len(found) < PROJECT_ADDRESSES_MAX else found


def release_in(entries: Iterable[str]) -> str:
    """Return the first release that the entries name; empty if none is a version number."""
    named = (one.removeprefix(_PREFIX) for one in entries if one.startswith(_PREFIX))
    return next(filter(_RELEASE.fullmatch, named), "")


def is_newer(release: str, than: str) -> bool:
    """Compare two version numbers as PEP 440 does; false if either is none."""
    one, other = _RELEASE.fullmatch(release), _RELEASE.fullmatch(than)
    return bool(one and other and _rank(one) > _rank(other))


def _rank(found: re.Match[str]) -> tuple[int, ...]:
    return (*map(int, found.group(1, 2, 3)), _STAGES.index(found[4] or ""), int(found[5] or 0))
