"""The volunteers and address blocks that a project's owner has banned (``protocol/bans.md``).

Unlike the bans that the network adapter imposes for invalid messages, these do not expire, and
they leave a volunteer connected so that it can be told why it gets no work.
"""

import ipaddress
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from p2pfleet.adapters.store import JsonFile
from p2pfleet.core.errors import Malformed, suggest, usage_error
from p2pfleet.core.model.ids import parse_peer, peer_text
from p2pfleet.core.rules.subnets import IPV4_BITS, IPV6_BITS, UNKNOWN, block_of
from p2pfleet.core.wire.messages import BANS_MAX, BanList, Sealed
from p2pfleet.ports.replies.peers import ProjectBan

BANS_FILE: Final = "project-bans.json"
OWNER_BANS_FILE: Final = "owner-bans.json"
REASON_MAX: Final = 200
VISITORS_MAX: Final = 4096
"""The visitors' keys that all bans hold together, so that the file stays readable."""


class Ban(msgspec.Struct, frozen=True, kw_only=True):
    """The ban of a ``peer`` or of a ``block``.

    Attributes:
        name: The volunteer's name at the time of the ban.
        visitors: The keys that the block's tabs had then. Their votes may still be unsettled.
    """

    peer: str | None = None
    block: str | None = None
    name: str = ""
    reason: str = ""
    since_ms: int = 0
    visitors: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if (self.peer is None) == (self.block is None):
            raise ValueError("a ban has either a peer or a block")
        if self.block is not None and parse_block(self.block) != self.block:
            raise ValueError(f"{self.block!a} is not an address block")
        for text in (*self.visitors, *([] if self.peer is None else [self.peer])):
            if _peer(text) != text:
                raise ValueError(f"{text!a} is not a peer id")

    @property
    def who(self) -> str:
        """The peer id or the block."""
        return self.peer or self.block or ""

    def view(self) -> ProjectBan:
        """Describe it for JSON."""
        return ProjectBan(
            peer=self.peer,
            block=self.block,
            name=self.name,
            reason=self.reason,
            since_ms=self.since_ms,
        )


Bans = tuple[Ban, ...]


def bans_file(folder: Path) -> JsonFile[Bans | None]:
    """Return the bans of the node in ``folder``; they are ``None`` if it never had any."""
    return JsonFile(folder / BANS_FILE, None, "Repair it, or delete it to lift all bans.", Bans)


def owner_bans_file(folder: Path) -> JsonFile[Sealed | None]:
    """Return the last list that the project's owner signed, as the node in ``folder`` has it."""
    advice = "Delete it; the node gets the list again from the project's owner or hosts."
    return JsonFile(folder / OWNER_BANS_FILE, None, advice, Sealed)


def bans_in(listed: BanList) -> Bans:
    """Return the bans of an owner's list. The first block has the visitors' keys of all."""
    blocks = [Ban(block=one) for one in listed.blocks if parse_block(one) == one]
    visitors = tuple(map(peer_text, listed.visitors))
    blocks[:1] = [msgspec.structs.replace(one, visitors=visitors) for one in blocks[:1]]
    return (*(Ban(peer=peer_text(one)) for one in listed.volunteers), *blocks)


def parse_block(text: str) -> str | None:
    """Return the block that holds an address or a whole network; ``None`` if there is none."""
    try:
        given = ipaddress.ip_network(text.strip("[]").partition("%")[0], strict=False)
    except ValueError:
        return UNKNOWN if text == UNKNOWN else None
    first, last = block_of(str(given[0])), block_of(str(given[-1]))
    return first if first == last else None


def with_ban(
    bans: Bans, who: str, reason: str, names: Mapping[str, str], me: str, now_ms: int
) -> tuple[Bans, Ban]:
    """Return ``bans`` with one for ``who``, and that ban. A repeated ban only updates the reason.

    Args:
        bans: The bans in force.
        who: A peer id, a volunteer's name, or an address of the block.
        reason: A note for the owner.
        names: The volunteers' names by peer id.
        me: This node's peer id.
        now_ms: The wall clock.

    Raises:
        P2pfleetError: ``who`` names nobody, several volunteers or this node, or a limit is reached.
    """
    if len(reason) > REASON_MAX or not reason.isprintable():
        raise usage_error(
            "the reason is too long, or has control characters.",
            f"Use one line of at most {REASON_MAX} characters.",
        )
    target = _resolve(who, names, "volunteer", "volunteers")
    if target == me:
        raise usage_error("this is your own node.", suggest("See '{}'.", "project volunteers"))
    known = next((one for one in bans if one.who == target), None)
    if known is not None:
        ban = msgspec.structs.replace(known, reason=reason or known.reason)
        return tuple(ban if one is known else one for one in bans), ban
    if len(bans) >= BANS_MAX:
        raise usage_error(
            f"there are {BANS_MAX} bans, which is the limit.",
            suggest("Lift one with '{}'.", "project unban"),
        )
    peer, block = (target, None) if _peer(target) else (None, target)
    ban = Ban(peer=peer, block=block, name=names.get(target, ""), reason=reason, since_ms=now_ms)
    return (*bans, ban), ban


def without_ban(bans: Bans, who: str) -> tuple[Bans, Ban]:
    """Return ``bans`` without that of ``who``, and that ban. Raises :class:`P2pfleetError`."""
    target = _resolve(who, {one.who: one.name for one in bans}, "banned volunteer", "bans")
    ban = next((one for one in bans if one.who == target), None)
    if ban is None:
        raise usage_error(f"{target} is not banned.", suggest("See '{}'.", "project bans"))
    return tuple(one for one in bans if one is not ban), ban


def _resolve(who: str, names: Mapping[str, str], kind: str, listing: str) -> str:
    """Return the peer id or block that ``who`` means.

    Ids and addresses come first, so that a volunteer cannot divert a ban by its choice of name.
    """
    who = " ".join(who.split())
    if target := _peer(who) or parse_block(who):
        return target
    named = sorted(
        peer for peer, name in names.items() if who and name.casefold() == who.casefold()
    )
    if len(named) == 1:
        return named[0]
    if named:
        raise usage_error(
            f"{len(named)} {kind}s are called {who!r}.",
            f"Give one of their peer ids: {', '.join(named[:10])}"
            + (", ..." if len(named) > 10 else ""),
        )
    with suppress(ValueError):
        raise usage_error(
            f"{ipaddress.ip_network(who, False)} is larger than an address block.",
            f"Give one address. It names its /{IPV4_BITS} (IPv4) or /{IPV6_BITS} (IPv6).",
        )
    raise usage_error(
        f"{who[:80]!r} is not a peer id, an IP address or the name of a {kind}.",
        suggest("See '{}'.", f"project {listing}"),
    )


def _peer(text: str) -> str | None:
    try:
        return peer_text(parse_peer(text))
    except Malformed:
        return None
