"""A project's hosts, as entries of its description's ``addresses`` (``protocol/hosts.md``).

Released nodes refuse a description with a further field, but skip an address that they cannot dial.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.core.wire.messages import PAGE

HOST_PREFIX = "/p2pfleet/host/"
HOSTS_MAX = 4
HOST_PEERS = 256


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


def without_hosts(entries: Iterable[str]) -> tuple[str, ...]:
    """Return the entries that name no host."""
    return tuple(one for one in entries if not one.startswith(HOST_PREFIX))
