"""Identifiers of peers, networks, jobs and content, with their text forms.

A ``PeerId`` is a 32-byte Ed25519 public key. Its text is the standard libp2p peer id (base58 of the
identity multihash of the protobuf-framed key). A ``Cid`` is a binary CIDv1 (raw codec, sha2-256);
its text is multibase base32.
"""

import base64
import hashlib
from collections.abc import Iterable
from itertools import pairwise
from typing import Annotated, Any, NewType

import base58
from msgspec import Meta

from p2pfleet.core.errors import Advice, Malformed, suggest, usage_error

PeerId = NewType("PeerId", bytes)
NetworkId = NewType("NetworkId", bytes)
JobId = NewType("JobId", bytes)
Digest = NewType("Digest", bytes)
FrameHash = NewType("FrameHash", bytes)
Cid = NewType("Cid", bytes)
Millis = NewType("Millis", int)

_HASH = Meta(min_length=32, max_length=32)
_CID = Meta(min_length=36, max_length=36)
PeerIdField = Annotated[PeerId, _HASH]
NetworkIdField = Annotated[NetworkId, _HASH]
JobIdField = Annotated[JobId, _HASH]
DigestField = Annotated[Digest, _HASH]
FrameHashField = Annotated[FrameHash, _HASH]
CidField = Annotated[Cid, _CID]

_CID_PREFIX = b"\x01\x55\x12\x20"
_PEER_PREFIX = b"\x00\x24\x08\x01\x12\x20"


def sha256(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def check_ascending(values: Iterable[Any], what: str, by: str = "") -> None:
    """Raise ValueError unless ``values`` strictly ascend, which gives a set one encoding."""
    for one, two in pairwise(values):
        if one >= two:
            order = f"order of {by}s, each {by}" if by else "order, each"
            raise ValueError(f"{what} must be in ascending {order} once")


def cid_of(data: bytes) -> Cid:
    return cid_from_sha256(sha256(data))


def cid_from_sha256(digest: bytes) -> Cid:
    assert len(digest) == 32
    return Cid(_CID_PREFIX + digest)


def cid_sha256(cid: Cid) -> bytes:
    """Return the SHA-256 in a CID. Raises :class:`Malformed` for another kind of CID."""
    if len(cid) != 36 or not cid.startswith(_CID_PREFIX):
        raise Malformed("not a CIDv1 with the raw codec and sha2-256")
    return bytes(cid[4:])


def cid_text(cid: Cid) -> str:
    """Format a CID as multibase base32 (lower case, no padding), as other tools do."""
    return "b" + base64.b32encode(cid).decode("ascii").lower().rstrip("=")


def parse_cid(text: str) -> Cid:
    """Parse a CID's canonical text. Raises :class:`Malformed`."""
    if not text.startswith("b") or len(text) > 80:
        raise Malformed(f"not a base32 CID: {text[:80]!r}")
    body = text[1:].upper()
    try:
        cid = Cid(base64.b32decode(body + "=" * (-len(body) % 8)))
    except ValueError as error:
        raise Malformed(f"not a base32 CID: {text[:80]!r}") from error
    cid_sha256(cid)
    if cid_text(cid) != text:
        raise Malformed(f"not the one way to write a CID: {text!r}")
    return cid


def peer_text(peer: PeerId) -> str:
    """Format a public key as a libp2p peer id: ``12D3Koo...``."""
    return str(base58.b58encode(_PEER_PREFIX + peer), "ascii")


def parse_peer(text: str) -> PeerId:
    """Return the public key in a libp2p peer id. Raises :class:`Malformed`."""
    if len(text) > 80:
        raise Malformed("not a peer id: too long")
    try:
        raw = base58.b58decode(text)
    except ValueError as error:
        raise Malformed(f"not a peer id: {text!r}") from error
    if len(raw) != 38 or not raw.startswith(_PEER_PREFIX):
        raise Malformed(f"not an Ed25519 peer id: {text!r}")
    peer = PeerId(raw[6:])
    if peer_text(peer) != text:
        raise Malformed(f"not the one way to write a peer id: {text!r}")
    return peer


def given_peer(text: str, advice: str | Advice = "") -> PeerId:
    """Parse a peer id that a user gave. Raises :class:`P2pfleetError`, with ``advice`` if given."""
    try:
        return parse_peer(text)
    except Malformed as error:
        advice = advice or suggest("See `{}`.", "peers")
        raise usage_error(f"{text[:80]!r} is not a peer id: {error}.", advice) from error


def short_peer(peer: PeerId) -> str:
    """Return the last eight characters of a peer id, for display."""
    return peer_text(peer)[-8:]


def parse_job(text: str) -> JobId:
    """Parse a job id of 64 hexadecimal digits. Raises :class:`Malformed`."""
    try:
        raw = bytes.fromhex(text)
    except ValueError as error:
        raise Malformed(f"not a job id (64 hexadecimal digits): {text[:80]!r}") from error
    if len(raw) != 32 or raw.hex() != text:
        raise Malformed(f"not a job id (64 hexadecimal digits): {text[:80]!r}")
    return JobId(raw)
