"""Signed bodies whose signature has been verified.

Only the runtime's verification creates them, and the store when it restores bytes that were
verified before it wrote them. The core accepts signed bodies in no other form.
"""

from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import Digest, FrameHash, JobId, PeerId
from p2pfleet.core.wire.messages import (
    Acceptance,
    Admission,
    AnyManifest,
    BanList,
    BlockVisitor,
    Closure,
    Deliver,
    Description,
    Frame,
    Invitation,
    JobsRecord,
    KeyChange,
    Manifest,
    Members,
    PeerRecord,
    Receipt,
    Requirement,
    Sealed,
    SignedBody,
    Snapshot,
    Succession,
    Visitor,
    WorkStatement,
    signer_of,
)


class VerifiedManifest(msgspec.Struct, frozen=True, tag="manifest"):
    """A manifest signed by the publisher it names; ``job`` is its id."""

    sealed: Sealed
    job: JobId
    manifest: AnyManifest


class VerifiedClosure(msgspec.Struct, frozen=True, tag="closure"):
    """A closure signed by the publisher it names."""

    sealed: Sealed
    closure: Closure


class VerifiedRecord(msgspec.Struct, frozen=True, tag="record"):
    """A peer record signed by the peer it names."""

    sealed: Sealed
    record: PeerRecord


class VerifiedRequirement(msgspec.Struct, frozen=True, tag="requirement"):
    """A requirement signed by the owner it names, who need not be the network's."""

    sealed: Sealed
    requirement: Requirement


class VerifiedBanList(msgspec.Struct, frozen=True, tag="bans"):
    """A list of bans signed by the owner it names, who need not be the network's."""

    sealed: Sealed
    bans: BanList


class VerifiedStatement(msgspec.Struct, frozen=True, tag="work"):
    """A statement of work signed by the publisher it names, who need not be listed."""

    sealed: Sealed
    statement: WorkStatement


class VerifiedVisitor(msgspec.Struct, frozen=True, tag="visitor"):
    """A statement that its visitor's key signed."""

    sealed: Sealed
    visitor: Visitor | BlockVisitor


class VerifiedKeyChange(msgspec.Struct, frozen=True, tag="key-change"):
    """A key change signed by the key it names, which need not have the right to make it."""

    sealed: Sealed
    change: KeyChange


KeyChain = tuple[VerifiedKeyChange, ...]


class VerifiedDescription(msgspec.Struct, frozen=True, tag="description"):
    """A project description signed by the owner it names, who need not be the network's.

    ``changes`` are those of the Succession that it came in, if any.
    """

    sealed: Sealed
    description: Description
    changes: KeyChain = ()

    @property
    def message(self) -> Deliver | Succession:
        """The stream message that carries it, with its key changes if there are any."""
        if not self.changes:
            return Deliver(self.sealed)
        return Succession(tuple(one.sealed for one in self.changes), self.sealed, None)


class VerifiedSnapshot(msgspec.Struct, frozen=True, tag="snapshot"):
    """A trust snapshot signed by the publisher it names; ``hash`` is its name."""

    sealed: Sealed
    hash: Digest
    snapshot: Snapshot


class VerifiedReceipt(msgspec.Struct, frozen=True, tag="receipt"):
    """A receipt signed by the publisher it names."""

    sealed: Sealed
    receipt: Receipt


class VerifiedJobsRecord(msgspec.Struct, frozen=True, tag="jobs"):
    """A jobs record signed by the publisher it names."""

    sealed: Sealed
    record: JobsRecord


class VerifiedFrame(msgspec.Struct, frozen=True, tag="frame"):
    """A frame signed by the author it names."""

    sealed: Sealed
    hash: FrameHash
    frame: Frame

    @property
    def author(self) -> PeerId:
        return self.frame.author


class VerifiedMembers(msgspec.Struct, frozen=True, tag="members"):
    """A page of members signed by the owner it names, who need not be the network's."""

    sealed: Sealed
    members: Members


class VerifiedInvitation(msgspec.Struct, frozen=True, tag="invitation"):
    """An invitation signed by the owner it names, who need not be the network's."""

    sealed: Sealed
    invitation: Invitation


class VerifiedAdmission(msgspec.Struct, frozen=True, tag="admission"):
    """An admission signed by the key of the invitation in it, which is signed as well."""

    sealed: Sealed
    admission: Admission
    invitation: Invitation


class VerifiedAcceptance(msgspec.Struct, frozen=True, tag="acceptance"):
    """An acceptance signed by the peer it names, of an admission that is signed as well."""

    sealed: Sealed
    acceptance: Acceptance
    admission: Admission
    invitation: Invitation

    @property
    def peer(self) -> PeerId:
        """The invited peer."""
        return self.admission.peer


Verified = (
    VerifiedManifest
    | VerifiedClosure
    | VerifiedRecord
    | VerifiedRequirement
    | VerifiedFrame
    | VerifiedSnapshot
    | VerifiedReceipt
    | VerifiedMembers
    | VerifiedInvitation
    | VerifiedAdmission
    | VerifiedAcceptance
    | VerifiedJobsRecord
    | VerifiedDescription
    | VerifiedKeyChange
    | VerifiedVisitor
    | VerifiedBanList
    | VerifiedStatement
)


def key_chain(changes: Iterable[Verified]) -> KeyChain:
    """Return ``changes`` as a chain. Raises :class:`Malformed` if one is no key change."""
    chain = []
    for one in changes:
        if not isinstance(one, VerifiedKeyChange):
            raise Malformed("a chain of key changes holds another kind of body")
        chain.append(one)
    return tuple(chain)


def with_changes(description: Verified, changes: Iterable[Verified]) -> VerifiedDescription:
    """Join the parts of a Succession. Raises :class:`Malformed` if one is of the wrong kind."""
    if not isinstance(description, VerifiedDescription):
        raise Malformed("key changes come with another kind of body than a description")
    return msgspec.structs.replace(description, changes=key_chain(changes))


def as_verified(
    sealed: Sealed, body: SignedBody, verify_as: Callable[[Sealed, Any], Verified]
) -> Verified:
    """Wrap a body whose signature the caller has checked; ``verify_as`` checks nested bodies.

    Raises :class:`Malformed` if the body names another signer, or a nested body does not fit it.
    """
    if signer_of(body) != sealed.signer:
        raise Malformed("the signer is not the peer that the body names")
    match body:
        case Frame():
            return VerifiedFrame(sealed, FrameHash(sealed.hash), body)
        case Manifest():
            return VerifiedManifest(sealed, JobId(sealed.hash), body)
        case Closure():
            return VerifiedClosure(sealed, body)
        case PeerRecord():
            return VerifiedRecord(sealed, body)
        case Requirement():
            return VerifiedRequirement(sealed, body)
        case WorkStatement():
            return VerifiedStatement(sealed, body)
        case BanList():
            return VerifiedBanList(sealed, body)
        case Visitor():
            return VerifiedVisitor(sealed, body)
        case Description():
            return VerifiedDescription(sealed, body)
        case KeyChange():
            return VerifiedKeyChange(sealed, body)
        case Snapshot():
            return VerifiedSnapshot(sealed, Digest(sealed.hash), body)
        case JobsRecord():
            return VerifiedJobsRecord(sealed, body)
        case Receipt():
            return VerifiedReceipt(sealed, body)
        case Members():
            return VerifiedMembers(sealed, body)
        case Invitation():
            return VerifiedInvitation(sealed, body)
        case Admission():
            inside = verify_as(body.invitation, Invitation)
            if not isinstance(inside, VerifiedInvitation):
                raise Malformed("the admission holds no invitation")
            if inside.invitation.key != body.key or inside.invitation.network != body.network:
                raise Malformed("the admission holds the invitation of another key or network")
            return VerifiedAdmission(sealed, body, inside.invitation)
        case Acceptance():
            held = verify_as(body.admission, Admission)
            if not isinstance(held, VerifiedAdmission) or held.admission.network != body.network:
                raise Malformed("the acceptance holds no admission to its network")
            return VerifiedAcceptance(sealed, body, held.admission, held.invitation)
