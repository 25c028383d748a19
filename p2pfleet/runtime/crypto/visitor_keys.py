"""The throw-away keys of visitors, whose tabs solve the key puzzle without learning the key.

The gateway draws a secret scalar ``a`` and gives the tab the point ``a * B``. The tab finds a ``k``
for which ``(a + k) * B`` fits the network, and the key is ``a + k`` (``protocol/tabs.md``). Such a
key has no seed, so the signature of RFC 8032 is assembled from libsodium's group operations.
"""

import hashlib
import secrets

from nacl import bindings as sodium

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import SIGNATURE_PREFIX, Sealed, SignedBody
from p2pfleet.core.wire.verified import Verified
from p2pfleet.runtime.crypto.signing import own_body


class VisitorKey:
    """An Ed25519 key that exists only in this process's memory."""

    def __init__(self, scalar: bytes | None = None) -> None:
        self._scalar = scalar or sodium.crypto_core_ed25519_scalar_reduce(secrets.token_bytes(64))
        self._nonce_key = secrets.token_bytes(32)
        self.peer = PeerId(sodium.crypto_scalarmult_ed25519_base_noclamp(self._scalar))

    def plus(self, offset: int) -> VisitorKey:
        """Return the key whose public point is this one's plus ``offset * B``."""
        added = offset.to_bytes(32, "little")
        return VisitorKey(sodium.crypto_core_ed25519_scalar_add(self._scalar, added))

    def signed(self, body: SignedBody) -> Verified:
        """Sign a body, and return it as verified."""
        raw = encode(body)
        message = SIGNATURE_PREFIX + raw
        nonce = _scalar_of(self._nonce_key + message)
        point = sodium.crypto_scalarmult_ed25519_base_noclamp(nonce)
        challenge = _scalar_of(point + self.peer + message)
        product = sodium.crypto_core_ed25519_scalar_mul(challenge, self._scalar)
        signature = point + sodium.crypto_core_ed25519_scalar_add(nonce, product)
        return own_body(Sealed(raw, self.peer, signature), body)


def _scalar_of(data: bytes) -> bytes:
    return sodium.crypto_core_ed25519_scalar_reduce(hashlib.sha512(data).digest())
