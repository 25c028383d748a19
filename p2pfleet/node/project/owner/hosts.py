"""Name a project's hosts in its description, and remember those that the owner made."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.rules.hosts import HOSTS_MAX, KEPT_PREFIX, Host, hosts_in
from p2pfleet.core.rules.subnets import parse_host
from p2pfleet.core.wire.messages import PROJECT_ADDRESSES_MAX
from p2pfleet.node.project.description import Project
from p2pfleet.node.project.description.links import parse_link, parse_page
from p2pfleet.node.project.description.release import without_release
from p2pfleet.node.project.description.source import is_public_name
from p2pfleet.node.project.owner.hosting import announced

if TYPE_CHECKING:
    from p2pfleet.adapters.store import JsonFile

HOST_PAGE_MAX = 120
"""With the prefix and the peer id, the entry must fit an address of the description."""
_RESERVED = ("test", "example", "invalid", "onion", "alt")


class Server(NamedTuple):
    """Where a host is to serve the ``page``, and the ``port`` at which nodes dial it."""

    page: str
    port: int

    def entries(self, peer: PeerId) -> tuple[str, str]:
        """Return the entries of ``addresses`` that make ``peer`` this host."""
        address = announced(name_of(self.page), self.port)
        return f"{address}/p2p/{peer_text(peer)}", Host(peer, self.page).entry


def name_of(page: str) -> str:
    """Return the host name or IP address in a page's URL."""
    return (urlsplit(page).hostname or "").rstrip(".")


def parse_server(text: str, port: int) -> Server:
    """Read the value of ``--add-host``. Only a whole URL may be one that needs a proxy.

    Raises:
        P2pfleetError: It is no name or URL, or a bare name that no authority can certify.
    """
    bare = text.strip()
    if bare.count(":") > 1 and "/" not in bare and "[" not in bare:
        bare = f"[{bare}]"
    try:
        page = parse_page(bare)
        announced(name_of(page), port)
    except P2pfleetError as error:
        raise usage_error(
            f"--add-host {text[:120]!r} is not a server's name or URL.",
            "Give a name such as voices.example.org, or for use behind a proxy a URL such as "
            "https://example.org/voices",
        ) from error
    page = page.replace(f"://{name_of(page)}.", f"://{name_of(page)}", 1)
    if len(page) > HOST_PAGE_MAX:
        raise usage_error(
            f"--add-host has {len(page)} characters; the limit is {HOST_PAGE_MAX}.", "Shorten it."
        )
    if "://" not in text and not is_certifiable(name_of(page)):
        raise usage_error(
            f"p2pfleet cannot get a certificate for {name_of(page)}: it is not a public name or "
            "address.",
            "Point a name at the server (a free dynamic DNS name will do), and give that. If you "
            f"have a proxy with a certificate of your own, give the whole URL: --add-host {page}",
        )
    if urlsplit(page).port == port:
        raise usage_error(
            f"Port {port} cannot serve both the page and the nodes.",
            "Leave the port out of --add-host, or choose another --add-host-port.",
        )
    return Server(page, port)


def is_certifiable(name: str) -> bool:
    """Whether ``name`` is a public DNS name or IP address, as a public authority requires."""
    if address := parse_host(name):
        return address.is_global and not address.is_multicast
    ending = name.rpartition(".")[2]
    return not ending.isdigit() and is_public_name(name) and ending not in _RESERVED


def needs_proxy(page: str) -> bool:
    """Whether a host cannot serve ``page`` itself, which it does at port 443 and without a path."""
    name = name_of(page)
    return page not in (f"https://{name}", f"https://[{name}]")


def entries_of(entries: Iterable[str], hosts: Iterable[Host]) -> list[str]:
    """Return the entries that name these ``hosts`` or are their addresses."""
    hosts = tuple(hosts)
    named = {one.entry for one in hosts}
    ends = tuple(f"/p2p/{peer_text(one.peer)}" for one in hosts)
    return [one for one in entries if one in named or one.endswith(ends)]


def named(hosts: Sequence[Host], text: str) -> Host:
    """Return the host with this name, URL or peer id. Raises :class:`P2pfleetError`."""
    found = [one for one in hosts if text in (peer_text(one.peer), name_of(one.page))]
    if not found:
        page = parse_link(text).page
        found = [one for one in hosts if one.page == page]
    if len(found) != 1:
        listed = ", ".join(one.page for one in hosts)
        raise usage_error(
            f"{text[:120]!r} names {'several hosts' if found else 'no host'} of this project.",
            f"Give one of these: {listed}" if hosts else suggest("See '{}'.", "project show"),
        )
    return found[0]


class Plan(NamedTuple):
    """A change of hosts.

    Attributes:
        entries: The description's addresses and hosts, without the hosts that are ``gone``.
        pages: Those of the hosts after the change.
    """

    entries: list[str]
    gone: list[Host]
    pages: list[str]

    def orphans(self, known: Project) -> bool:
        """Whether the change removes the host that serves the page of ``known``."""
        return known.page_is_hosted and known.description.page not in self.pages

    def page(self, known: Project | None, own: bool) -> str | None:
        """Return the host's page to which the link moves, if it does.

        It leaves a removed host. It leaves the owner's ``own`` machine for the first host.
        """
        moves = known is None or self.orphans(known) or (own and not known.hosts)
        return self.pages[0] if moves and self.pages else None


def planned(
    known: Project | None,
    wanted: Server | None,
    removed: Sequence[str],
    dropped: Sequence[str],
    publishers: Sequence[PeerId],
) -> Plan:
    """Check a change of a project's hosts.

    Args:
        known: The project so far.
        wanted: A new host. It replaces one that has its page, or its name and port.
        removed: The names of the hosts to remove.
        dropped: The values of ``--remove-address``.
        publishers: Those after the change.

    Raises:
        P2pfleetError: A name is unknown, there are too many hosts, or one would lose its address
            or be a publisher.
    """
    entries = () if known is None else without_release(known.description.addresses)
    before = hosts_in(entries)
    gone = {named(before, one) for one in removed}
    if wanted is not None:
        gone |= {h for h in before if set(wanted.entries(h.peer)).intersection(entries)}
    kept = [one for one in before if one not in gone]
    if wanted is not None and len(kept) >= HOSTS_MAX:
        raise usage_error(
            f"The project has {len(kept)} hosts, which is the limit.",
            "Nothing was changed. Remove one with --remove-host NAME.",
        )
    for one in kept:
        if one.peer in publishers:
            raise usage_error(
                f"{peer_text(one.peer)} is the host at {one.page}, and a host cannot publish.",
                "Nothing was changed. Give the id that 'p2pfleet join LINK --profile publisher' "
                "prints on the publisher's machine.",
            )
        if entries_of(dropped, [one]):
            raise usage_error(
                "That is the address of a host.",
                f"Nothing was changed. To remove the host: --remove-host {one.page}",
            )
    leaving = entries_of(entries, gone)
    pages = [one.page for one in kept] + ([wanted.page] if wanted else [])
    return Plan([one for one in entries if one not in leaving], sorted(gone), pages)


def fitted(entries: Iterable[str], reserved: int = 0) -> tuple[str, ...]:
    """Return the entries that fit beside ``reserved`` others. Those of hosts are never left out."""
    found = tuple(dict.fromkeys(entries))
    hosted = entries_of(found, hosts_in(found))
    hosted += [one for one in found if one.startswith(KEPT_PREFIX)][:1]
    others = [one for one in found if one not in hosted]
    return (*hosted, *others[: max(0, PROJECT_ADDRESSES_MAX - reserved - len(hosted))])


def own_hosts(folder: Path) -> JsonFile[tuple[str, ...]]:
    """Return the file with the entries of the hosts that were made in ``folder``.

    It tells them from those that a thief of the project's key has added. It holds no key.
    """
    from p2pfleet.adapters.store import JsonFile

    advice = "Delete it. 'project recover' then needs --keep-host for all hosts but the link's."
    return JsonFile(folder / "hosts.json", (), advice, tuple[str, ...])


def recovered_hosts(
    own: tuple[str, ...], seen: Sequence[Project], page: str, vouched: Sequence[str]
) -> tuple[list[str], list[Host]]:
    """Return the entries of the hosts that a recovery keeps, and the hosts that it leaves out.

    A thief may have listed hosts. So only those stay that the owner made in this folder (``own``),
    that serve the link's ``page``, or whose names the owner has ``vouched`` for. Their addresses
    are rebuilt from those names.

    Raises:
        P2pfleetError: No description that was ``seen`` has a host of such a name.
    """
    kept, left = list(own), list[Host]()
    listed = list(dict.fromkeys(one for project in seen for one in project.hosts))
    wanted = {named(list({h.page: h for h in listed}.values()), one).page for one in vouched}
    for project in sorted(seen, key=lambda one: -one.description.issued_ms):
        for host in project.hosts:
            addresses = entries_of(project.addresses, [host])
            port = re.search(r"/tcp/([0-9]{1,5})/", " ".join(addresses))
            so_far = hosts_in(tuple(kept))
            if any(host.page == one.page for one in (*so_far, *left)):
                continue
            if port and host.page in (page, *wanted) and len(so_far) < HOSTS_MAX:
                kept += Server(host.page, int(port[1])).entries(host.peer)
            else:
                left.append(host)
    return kept, left


def record_hosts(folder: Path, added: Sequence[str], gone: Sequence[Host] = ()) -> None:
    """Add entries to :func:`own_hosts`, and take out those of the hosts that are ``gone``."""
    before = own_hosts(folder).load()
    dropped = entries_of(before, gone)
    own_hosts(folder).save(tuple(dict.fromkeys(e for e in (*before, *added) if e not in dropped)))
