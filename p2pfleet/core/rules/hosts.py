"""A project's hosts, as entries of its description's ``addresses`` (``protocol/hosts.md``).

Released nodes refuse a description with a further field, but skip an address that they cannot dial.
"""

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text, sha256
from p2pfleet.core.wire.messages import PAGE

HOST_PREFIX = "/p2pfleet/host/"
KEPT_PREFIX = "/p2pfleet-kept/"
"""Of the entry with the date of ``project recover --keep-before``."""
MEMBERS_PREFIX = "/p2pfleet/members/"
"""Of the entry with the public half of the key that a closed project's hosts do not have."""
HOST_NAME = "host: "
"""Begins a host's name in the list of members."""
HOSTS_MAX = 4
HOST_PEERS = 256
"""The places of a server with ``BASE_MB`` of memory."""
PLACES_MAX = 3_072
"""The tables of recent peers have 4,096 entries, which leaves room for those who come and go."""
BASE_MB, PLACE_MB = 1_024, 2
BASE_FILES, PLACE_FILES = 2_048, 4
HOST_FILES = BASE_FILES + PLACE_FILES * PLACES_MAX
PLACES_A_CORE = 1_024
_RANK = b"p2pfleet-host-rank-1:"


class Host(NamedTuple):
    """A peer that keeps and serves a project's jobs, and the URL at which it serves the page."""

    peer: PeerId
    page: str

    @property
    def entry(self) -> str:
        """The entry of ``addresses`` that names this host."""
        return f"{HOST_PREFIX}{peer_text(self.peer)}/{self.page}"


@lru_cache(maxsize=32)
def hosts_in(entries: tuple[str, ...]) -> tuple[Host, ...]:
    """Return the first ``HOSTS_MAX`` hosts that the entries name, skipping malformed ones."""
    found: dict[PeerId, Host] = {}
    for entry in entries:
        text, _, page = entry.removeprefix(HOST_PREFIX).partition("/")
        if entry.startswith(HOST_PREFIX) and re.match(PAGE, page):
            try:
                peer = parse_peer(text)
            except Malformed:
                continue
            found.setdefault(peer, Host(peer, page))
    return tuple(found.values())[:HOSTS_MAX]


def members_key_in(entries: Iterable[str]) -> PeerId | None:
    """Return the members' key that the entries name, if any."""
    for entry in entries:
        if entry.startswith(MEMBERS_PREFIX):
            with suppress(Malformed):
                return parse_peer(entry.removeprefix(MEMBERS_PREFIX))
    return None


def without_hosts(entries: Iterable[str]) -> tuple[str, ...]:
    """Return the entries that name neither a host nor what hosts keep."""
    return tuple(one for one in entries if not one.startswith((HOST_PREFIX, KEPT_PREFIX)))


def kept_before(entries: Iterable[str]) -> int:
    """Return the time in ms before which the records of earlier keys count; 0 if none do."""
    found = (re.fullmatch(f"{KEPT_PREFIX}([0-9]{{1,15}})", one) for one in entries)
    return next((int(one[1]) for one in found if one), 0)


def places_for(memory_mb: int, cores: int, open_files: int) -> int:
    """Return how many peers a host takes on a machine."""
    by_memory = HOST_PEERS + (memory_mb - BASE_MB) // PLACE_MB
    by_files = (open_files - BASE_FILES) // PLACE_FILES
    return max(HOST_PEERS, min(by_memory, by_files, PLACES_A_CORE * cores, PLACES_MAX))


def must_spread(machines: int, places: int, already: bool) -> bool:
    """Whether volunteers keep to one host: from half of the smallest one's places, to a third."""
    return machines * (3 if already else 2) > places


def needless_hosts(
    me: PeerId, hosts: Iterable[PeerId], present: Callable[[PeerId], bool]
) -> tuple[PeerId, ...]:
    """Return the hosts that follow the first present one in a volunteer's rendezvous order."""
    ranked = sorted(hosts, key=lambda host: sha256(_RANK + me + host))
    return next((tuple(ranked[at + 1 :]) for at, host in enumerate(ranked) if present(host)), ())
