"""Fake signatures: 64 bytes derived from the signer's id.

Anyone could forge them, but no simulated adversary does. The other checks (canonical bytes, the
signer named in the body) are the same as on a real node.
"""

import hashlib
from functools import lru_cache
from typing import Any

from p2pfleet.core import events as ev
from p2pfleet.core.errors import Ignore, Malformed, Reject
from p2pfleet.core.inbound import body_event, message_event, signed_event
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.verified import Verified, as_verified


def peer_of(name: str) -> PeerId:
    """Derive a machine's identity from its name."""
    return PeerId(hashlib.sha256(b"p2pfleet simulated machine:" + name.encode()).digest())


@lru_cache(4096)
def signature_of(signer: PeerId) -> bytes:
    """Return the 64 bytes that stand in for any signature by ``signer``."""
    return hashlib.sha512(b"p2pfleet simulated signature:" + signer).digest()


def seal(body: ms.SignedBody) -> ms.Sealed:
    """Sign a body as the signer that it names."""
    signer = ms.signer_of(body)
    return ms.Sealed(encode(body), signer, signature_of(signer))


@lru_cache(65536)
def unseal(sealed: ms.Sealed) -> Verified:
    """Verify and decode a sealed body. Raises :class:`Malformed`."""
    return _unseal_as(sealed, ms.SignedBody)


def opened[V: Verified](sealed: ms.Sealed, kind: type[V]) -> V:
    """Verify a sealed body that must be of this kind."""
    verified = unseal(sealed)
    assert isinstance(verified, kind)
    return verified


def _unseal_as(sealed: ms.Sealed, kind: Any) -> Verified:
    if sealed.signature != signature_of(sealed.signer):
        raise Malformed("the signature does not match")
    return as_verified(sealed, decode(sealed.body, kind, MAX_FRAME_BYTES), _unseal_as)


def signed(me: PeerId, body: ms.SignedBody) -> ev.Event:
    """Sign a body and return the event that gives it back to the core."""
    return signed_event(me, unseal(seal(body)))


def delivered(source: PeerId, verified: Verified) -> ev.Event | None:
    """Return the event for a gossiped body, or ``None`` if it never reaches the core."""
    event = body_event(source, verified, gossiped=True)
    return None if isinstance(event, Ignore) else event


def heard(source: PeerId, message: ms.Message) -> ev.Event | None:
    """Return the event for a stream message, or ``None`` if it never reaches the core."""
    event = message_event(source, message, unseal)
    return None if isinstance(event, (Ignore, Reject)) else event
