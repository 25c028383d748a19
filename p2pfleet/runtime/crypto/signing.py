"""Sign and verify message bodies; no other module handles signatures.

A signature covers a unique domain prefix and the bytes as sent. Verification also checks that the
body names its signer.
"""

from __future__ import annotations

import hmac
from typing import Any

from nacl.exceptions import BadSignatureError
from nacl.signing import SigningKey, VerifyKey

from p2pfleet.core.errors import BadSignature
from p2pfleet.core.model.ids import JobId, PeerId, sha256
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.messages import SIGNATURE_PREFIX, Manifest, Sealed, SignedBody
from p2pfleet.core.wire.names import MAX_FRAME_BYTES, MAX_MESSAGE_BYTES
from p2pfleet.core.wire.verified import Verified, VerifiedManifest, as_verified
from p2pfleet.runtime.crypto.private_jobs import entrusted

JOB_SECRET = b"p2pfleet-private-job-1:"
RESULTS_PREFIX = b"p2pfleet-results-1:"


class Signer:
    """The node's own key."""

    def __init__(self, seed: bytes) -> None:
        """``seed``: the 32 bytes of the identity file."""
        self._key = SigningKey(seed)
        self.peer = PeerId(bytes(self._key.verify_key))

    def seal(self, body: SignedBody) -> Sealed:
        """Sign a body; its canonical bytes are what travels from now on."""
        raw = encode(body)
        assert len(raw) <= MAX_FRAME_BYTES
        return Sealed(raw, self.peer, self._key.sign(SIGNATURE_PREFIX + raw).signature)

    def sign_results(self, job: JobId, report: bytes) -> bytes:
        """Sign the bytes of a job's ``report.json``. The signature is valid for no wire message."""
        return self._key.sign(RESULTS_PREFIX + job + sha256(report)).signature

    def job_secret(self, salt: bytes) -> bytes:
        """The secret of this node's own private job whose manifest has this ``salt``: 32 bytes.

        Made from the identity, so that it is kept where that is kept and nowhere else.
        """
        return hmac.digest(bytes(self._key), JOB_SECRET + salt, "sha256")

    def entrusted(self, job: JobId, box: bytes) -> bytes:
        """The secret of another's private job, whose delegate this node is: 32 bytes. Raises
        :class:`Malformed` if :func:`entrusting` did not make the box for this node and job."""
        return entrusted(job, box, self._key.to_curve25519_private_key())

    def signed(self, body: SignedBody) -> Verified:
        """The same, for the core: what one signed oneself need not be verified."""
        return as_verified(self.seal(body), body, _open_as)


def signed_results(publisher: PeerId, job: JobId, report: bytes, signature: bytes) -> bool:
    """Return whether ``signature`` is the publisher's :meth:`Signer.sign_results` of ``report``."""
    try:
        VerifyKey(publisher).verify(RESULTS_PREFIX + job + sha256(report), signature)
    except (BadSignatureError, ValueError, TypeError):
        return False
    return True


def open_sealed(sealed: Sealed) -> Verified:
    """Check the signature and decode the body. Raises :class:`Malformed`; safe in any thread."""
    return _open_as(sealed, SignedBody)


def stored_manifest(sealed: Sealed) -> Manifest:
    """Open a manifest that this node verified before it stored it."""
    opened = open_sealed(sealed)
    assert isinstance(opened, VerifiedManifest)
    return opened.manifest


def _open_as(sealed: Sealed, kind: Any) -> Verified:
    """The same for a body of a known kind: what is nested in another is never of the other's own
    kind, so that depth and signatures to check are bounded."""
    try:
        VerifyKey(sealed.signer).verify(SIGNATURE_PREFIX + sealed.body, sealed.signature)
    except (BadSignatureError, ValueError, TypeError) as error:
        raise BadSignature("the signature does not match") from error
    return as_verified(sealed, decode(sealed.body, kind, MAX_FRAME_BYTES), _open_as)


def open_bytes(data: bytes) -> Verified:
    """The same from the bytes of a :class:`Sealed` (a gossiped announcement)."""
    return open_sealed(decode(data, Sealed, MAX_MESSAGE_BYTES))
