"""Write a project's pages as addresses of an invitation (``protocol/closed-networks.md``).

An invitation is signed and stored, so a page is a name under ``.invalid``, which never resolves.
"""

import re
from collections.abc import Iterable, Iterator
from textwrap import wrap

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.core.rules.hosts import HOSTS_MAX
from p2pfleet.core.wire.messages import PAGE, PAGE_MAX

WebPages = tuple[tuple[PeerId, str], ...]
"""The URLs of a project's page, each with the node that its port leads to."""

_LABEL = 52  # two labels and the suffix fit the 120 characters of a name
_ENTRY = re.compile(r"/dns4/([0-9a-f.]+)\.page\.invalid/tcp/[0-9]+/p2p/(\w+)")


def as_addresses(pages: WebPages) -> Iterator[str]:
    """Yield the entries that stand for ``pages``."""
    for peer, url in pages:
        for number, piece in enumerate(wrap(url.encode().hex(), 2 * _LABEL), 1):
            name = ".".join(wrap(piece, _LABEL))
            yield f"/dns4/{name}.page.invalid/tcp/{number}/p2p/{peer_text(peer)}"


def split_addresses(entries: Iterable[str]) -> tuple[tuple[str, ...], WebPages]:
    """Return the real addresses, and the pages. Raises :class:`Malformed` or ValueError."""
    addresses, urls = [], dict[PeerId, str]()
    for entry in entries:
        if found := _ENTRY.fullmatch(entry):
            peer = parse_peer(found[2])
            urls[peer] = urls.get(peer, "") + bytes.fromhex(found[1].replace(".", "")).decode()
        else:
            addresses.append(entry)
    valid = all(len(url) <= PAGE_MAX and re.match(PAGE, url) for url in urls.values())
    if not valid or len(urls) > HOSTS_MAX + 1:
        raise Malformed("the address of its project's page is damaged")
    return tuple(addresses), tuple(urls.items())
