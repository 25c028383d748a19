"""Sign and verify the member lists and invitations of a closed network."""

import base64
import binascii
from collections.abc import Iterable, Sequence
from typing import Annotated, Any

import msgspec
from msgspec import Meta
from nacl.signing import SigningKey

from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import PeerId, PeerIdField, peer_text, sha256
from p2pfleet.core.model.network import (
    MEMBER_PAGES,
    MEMBERS_A_PAGE,
    NetworkFile,
    NetworkParameters,
    SignedPage,
)
from p2pfleet.core.model.swarm_key import SWARM_KEY_BYTES
from p2pfleet.core.rules.closed import INVITATION_LIFE_MS, invitation_fault, page_of
from p2pfleet.core.state.peers.succession import supersedes
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.messages import (
    INVITATION_USES_MAX,
    KEY_CHANGES_MAX,
    Admission,
    Invitation,
    MemberEntry,
    Members,
    Sealed,
)
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.verified import VerifiedAdmission, VerifiedInvitation, VerifiedMembers
from p2pfleet.runtime.crypto.invitation_pages import WebPages, as_addresses, split_addresses
from p2pfleet.runtime.crypto.requirements import opened_requirement
from p2pfleet.runtime.crypto.signing import Signer, open_sealed
from p2pfleet.runtime.crypto.succession import checked_changes, opened_changes

MAX_MEMBERS = 4096
_ADDRESSES_MAX = 256
ADMISSION_FILE = "admission"
MAX_INVITATION_CHARACTERS = 2**20


# ---- the list of members ---------------------------------------------------------------------


def opened_pages(network: NetworkFile) -> list[VerifiedMembers]:
    """Verify and return the pages of a network file's member list.

    Raises:
        P2pfleetError: The network's owner did not sign a page.
    """
    owner = network.owner
    found = []
    for page in network.pages:
        assert owner is not None
        try:
            entries = tuple(MemberEntry(*entry) for entry in page.entries)
            body = Members(network.id, owner, page.page, page.sequence, page.issued_ms, entries)
            verified = open_sealed(Sealed(encode(body), owner, page.signature))
        except (Malformed, ValueError) as error:
            raise P2pfleetError(
                f"Page {page.page} of the members in the file of the network "
                f"{network.parameters.name} is not signed by its owner, {peer_text(owner)}: "
                f"{error}.",
                "Ask the network's owner for its file, or remove [[members]] from it.",
                ExitCode.DAMAGED,
            ) from error
        assert isinstance(verified, VerifiedMembers)
        found.append(verified)
    return found


def check_signatures(network: NetworkFile) -> None:
    """Raise :class:`P2pfleetError` unless the owner signed the file's requirement and members."""
    opened_changes(network)
    if network.requirement is not None:
        opened_requirement(network)
    opened_pages(network)


def listed(network: NetworkFile) -> dict[PeerId, MemberEntry]:
    """Return the entries of the file's member list by peer. Raises as :func:`opened_pages`."""
    return {entry.peer: entry for page in opened_pages(network) for entry in page.members.entries}


def with_entries(
    network: NetworkFile,
    signer: Signer,
    changes: Sequence[MemberEntry],
    now_ms: int,
    every_page: bool = False,
) -> NetworkFile:
    """Return the network file with ``changes`` applied to its member list and signed.

    A new key signs ``every_page``, even an empty one, to replace those of the earlier key.

    Raises:
        P2pfleetError: ``signer`` is not the owner, the network is open, the owner did not sign the
            existing list, or the list is full.
    """
    check_owner(network, signer)
    pages = {page.members.page: page.members for page in opened_pages(network)}
    for number in (
        range(MEMBER_PAGES) if every_page else sorted({page_of(one.peer) for one in changes})
    ):
        known = pages.get(number)
        entries = {entry.peer: entry for entry in (() if known is None else known.entries)}
        entries |= {one.peer: one for one in changes if page_of(one.peer) == number}
        pages[number] = Members(
            network=network.id,
            owner=signer.peer,
            page=number,
            sequence=max(-1 if known is None else known.sequence, now_ms - 1) + 1,
            issued_ms=now_ms,
            entries=tuple(entries[peer] for peer in sorted(entries)),
        )
    _check_room(pages)
    signed = (_stored_page(page, signer.seal(page)) for _, page in sorted(pages.items()))
    return msgspec.structs.replace(network, pages=tuple(signed))


def merged_pages(known: NetworkFile, network: NetworkFile) -> NetworkFile:
    """Return ``network`` with the newer of each member page in it and in ``known``.

    If the files differ in their key changes, all that is signed comes from the later one.
    """
    if network.changes != known.changes:
        if supersedes(opened_changes(network), opened_changes(known)):
            return network
        if network.owner != known.owner:
            network = msgspec.structs.replace(network, requirement=known.requirement, pages=())
        network = msgspec.structs.replace(network, successor=known.successor, changes=known.changes)
    pages = {page.page: page for page in known.pages}
    for page in network.pages:
        older = pages.get(page.page)
        if older is None or older.sequence < page.sequence:
            pages[page.page] = page
    return msgspec.structs.replace(network, pages=tuple(pages[one] for one in sorted(pages)))


def _check_room(pages: dict[int, Members]) -> None:
    total = sum(len(page.entries) for page in pages.values())
    crowded = any(
        len(page.entries) > MEMBERS_A_PAGE or len(encode(page)) > MAX_FRAME_BYTES
        for page in pages.values()
    )
    if total > MAX_MEMBERS or crowded:
        raise usage_error(
            f"The member list is full: {total:,} keys including removed ones; the limit is "
            f"{MAX_MEMBERS:,} ({MEMBERS_A_PAGE} per key prefix).",
            "Use shorter names, or create a new network.",
        )


def _stored_page(page: Members, sealed: Sealed) -> SignedPage:
    entries = tuple((one.peer, one.name, one.admitted) for one in page.entries)
    return SignedPage(page.page, page.sequence, page.issued_ms, entries, sealed.signature)


def check_owner(network: NetworkFile, signer: Signer) -> None:
    """Raises :class:`P2pfleetError` unless ``signer`` owns ``network`` and that is closed."""
    parameters = network.parameters
    if not parameters.closed:
        raise usage_error(
            f"The network {parameters.name} is open: anyone can join.",
            "Create a closed network with: p2pfleet network create --closed FILE",
        )
    if network.owner != signer.peer:
        assert network.owner is not None
        raise usage_error(
            f"The network {parameters.name} belongs to {peer_text(network.owner)}; this key is "
            f"{peer_text(signer.peer)}.",
            "Run the command with the --data-dir of the network's owner.",
        )


# ---- invitations -----------------------------------------------------------------------------


class _InvitationText(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The content of an invitation's text: the network file, the invitation and its secret key."""

    parameters: NetworkParameters
    bootstrap: Annotated[
        tuple[Annotated[str, Meta(max_length=200)], ...], Meta(max_length=_ADDRESSES_MAX)
    ]
    swarm_key: Annotated[bytes, Meta(min_length=SWARM_KEY_BYTES, max_length=SWARM_KEY_BYTES)] | None
    pages: Annotated[tuple[Sealed, ...], Meta(max_length=MEMBER_PAGES)]
    invitation: Sealed
    seed: Annotated[bytes, Meta(min_length=32, max_length=32)]


class _SuccessorsText(_InvitationText, frozen=True):
    """Format 2: an invitation by the key that replaced the first owner's."""

    successor: PeerIdField
    changes: Annotated[tuple[bytes, ...], Meta(min_length=1, max_length=KEY_CHANGES_MAX)]


class _ProjectsText(_InvitationText, frozen=True):
    """Format 3: an invitation to a project, with the key for the jobs that are already open."""

    successor: PeerIdField | None
    changes: Annotated[tuple[bytes, ...], Meta(max_length=KEY_CHANGES_MAX)]
    members_key: Annotated[bytes, Meta(min_length=32, max_length=32)]


_FORMATS = (_InvitationText, _SuccessorsText, _ProjectsText)
_PREFIXES = {kind: f"p2pfleet-invitation-{number}:" for number, kind in enumerate(_FORMATS, 1)}


class OpenedInvitation(msgspec.Struct, frozen=True):
    """A verified invitation, with its network and the seed of its secret key."""

    network: NetworkFile
    invitation: Invitation
    sealed: Sealed
    seed: bytes
    web_pages: WebPages = ()


def checked_seed(seed: bytes, swarm_key: bytes | None) -> bytes:
    """End an invitation's seed in a mark and a checksum of the swarm key, which is not signed."""
    head = seed[:24]
    return head + sha256(head)[:4] + sha256(head + (swarm_key or b""))[:4]


def write_invitation(
    network: NetworkFile,
    signer: Signer,
    seed: bytes,
    *,
    name: str,
    uses: int,
    life_ms: int,
    now_ms: int,
    web_pages: WebPages = (),
) -> tuple[Invitation, str]:
    """Create an invitation and its text from ``seed``, which is 32 random bytes.

    Raises:
        P2pfleetError: ``signer`` does not own the network, or an argument is out of range.
    """
    check_owner(network, signer)
    if not 0 < life_ms <= INVITATION_LIFE_MS or not 1 <= uses <= INVITATION_USES_MAX:
        raise usage_error(
            "An invitation is limited to 30 days and 256 peers.", "Choose fewer --hours or --uses."
        )
    seed = checked_seed(seed, network.swarm_key)
    key = PeerId(bytes(SigningKey(seed).verify_key))
    body = Invitation(network.id, signer.peer, key, name, uses, now_ms, now_ms + life_ms)
    try:
        body = decode(encode(body), Invitation, MAX_FRAME_BYTES)
    except Malformed as error:
        raise usage_error(
            f"{name!r:.60} is not a valid member name.",
            "Use at most 40 characters, and no line breaks.",
        ) from error
    pages = tuple(as_addresses(web_pages))
    text = _InvitationText(
        network.parameters,
        network.bootstrap[: _ADDRESSES_MAX - len(pages)] + pages,
        network.swarm_key,
        tuple(page.sealed for page in opened_pages(network)),
        signer.seal(body),
        seed,
    )
    fields = msgspec.structs.asdict(text)
    fields.update(successor=network.successor, changes=network.changes)
    if network.members_key is not None:
        text = _ProjectsText(**fields, members_key=signer.members_key())
    elif network.successor is not None:
        text = _SuccessorsText(**fields)
    return body, _PREFIXES[type(text)] + base64.urlsafe_b64encode(encode(text)).decode().rstrip("=")


def read_invitation(text: str) -> OpenedInvitation:
    """Parse an invitation's text and verify its signatures. Raises :class:`P2pfleetError`."""
    try:
        return _opened_invitation("".join(text.split()))
    except (Malformed, ValueError, binascii.Error) as error:
        raise usage_error(
            f"This is not a valid invitation: {error}.",
            "Copy all of it, starting with p2pfleet-invitation-, or ask for a new one.",
        ) from error


def _opened_invitation(text: str) -> OpenedInvitation:
    kind = next((kind for kind, prefix in _PREFIXES.items() if text.startswith(prefix)), None)
    if len(text) > MAX_INVITATION_CHARACTERS or kind is None:
        raise Malformed(f"it does not begin with one of {', '.join(_PREFIXES.values())}")
    body = text.removeprefix(_PREFIXES[kind])
    data = base64.b64decode(body + "=" * (-len(body) % 4), altchars=b"-_", validate=True)
    found: _InvitationText = decode(data, kind, MAX_INVITATION_CHARACTERS)
    checked = checked_seed(found.seed, found.swarm_key)
    if found.seed[:28] == checked[:28] and found.seed != checked:
        raise Malformed("its swarm key is damaged")
    addresses, web_pages = split_addresses(found.bootstrap)
    network = NetworkFile(found.parameters, addresses, swarm_key=found.swarm_key)
    if isinstance(found, _ProjectsText):
        network = msgspec.structs.replace(network, members_key=found.members_key)
    if isinstance(found, _SuccessorsText | _ProjectsText) and found.successor is not None:
        network = msgspec.structs.replace(network, successor=found.successor, changes=found.changes)
        checked_changes(network)
    network = msgspec.structs.replace(network, pages=_pages(found, network.owner))
    verified = open_sealed(found.invitation)
    if not isinstance(verified, VerifiedInvitation):
        raise Malformed("it holds another kind of message")
    fault = invitation_fault(verified.invitation, network.terms)
    if fault:
        raise Malformed(fault)
    if bytes(SigningKey(found.seed).verify_key) != verified.invitation.key:
        raise Malformed("its secret is not the one that the owner signed")
    return OpenedInvitation(network, verified.invitation, found.invitation, found.seed, web_pages)


def _pages(found: _InvitationText, owner: PeerId | None) -> tuple[SignedPage, ...]:
    pages = []
    for sealed in found.pages:
        verified = open_sealed(sealed)
        if not isinstance(verified, VerifiedMembers) or sealed.signer != owner:
            raise Malformed("its member list is not signed by the network's owner")
        pages.append(_stored_page(verified.members, sealed))
    return tuple(sorted(pages, key=lambda page: page.page))


def use_invitation(opened: OpenedInvitation, peer: PeerId) -> Sealed:
    """Sign, with the invitation's key, an admission that binds it to ``peer``."""
    signer = Signer(opened.seed)
    return signer.seal(Admission(opened.network.id, signer.peer, peer, opened.sealed))


def read_admission(data: bytes) -> VerifiedAdmission:
    """Decode and verify a data folder's admission file. Raises :class:`Malformed`."""
    verified = open_sealed(decode(data, Sealed, MAX_FRAME_BYTES))
    if not isinstance(verified, VerifiedAdmission):
        raise Malformed("it is not an admission")
    return verified


def member_rows(entries: Iterable[MemberEntry]) -> list[dict[str, Any]]:
    """Convert member entries for JSON."""
    return [
        {"peer": peer_text(one.peer), "name": one.name, "admitted": one.admitted} for one in entries
    ]
