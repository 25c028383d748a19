"""The release that a project's owner runs, as an entry of the description's ``addresses``.

A description is signed and stored, so it takes no further field.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.rules.hosts import HOST_PREFIX, MEMBERS_PREFIX
from p2pfleet.core.rules.required import FLOOR, RELEASE, Required, is_newer
from p2pfleet.core.wire.messages import PROJECT_ADDRESSES_MAX

_PREFIX = "/p2pfleet/"


def without_release(entries: Iterable[str]) -> tuple[str, ...]:
    """Return the entries that are addresses or name a host."""
    return tuple(
        one for one in entries if one.startswith(HOST_PREFIX) or not one.startswith(_PREFIX)
    )


def with_release(
    entries: Iterable[str], release: str, required: Required, members_key: PeerId | None = None
) -> tuple[str, ...]:
    """Return the entries with this requirement, and ``FLOOR``, the key and release if they fit."""
    found, raised = without_release(entries), required or FLOOR
    if not is_newer(required.release, FLOOR.release):
        raised = replace(raised, release=FLOOR.release)
    key = () if members_key is None else (MEMBERS_PREFIX + peer_text(members_key),)
    for more in (*raised.entries, *key, _PREFIX + release), (*raised.entries, *key), raised.entries:
        if len(found) + len(more) <= PROJECT_ADDRESSES_MAX:
            return (*found, *more)
    return (*found, *required.entries)


def release_in(entries: Iterable[str]) -> str:
    """Return the first release that the entries name; empty if none is a version number."""
    named = (one.removeprefix(_PREFIX) for one in entries if one.startswith(_PREFIX))
    return next(filter(RELEASE.fullmatch, named), "")
