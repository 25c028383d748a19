"""Sign and verify message bodies; no other module handles signatures.

A signature covers a unique domain prefix and the bytes as sent. Verification also checks that the
body names its signer.
"""

import hmac
import logging
from collections.abc import Iterable
from typing import Any

from nacl.exceptions import BadSignatureError
from nacl.signing import SigningKey, VerifyKey

from p2pfleet.core.errors import BadSignature, Malformed
from p2pfleet.core.model.ids import JobId, PeerId, sha256
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.messages import SIGNATURE_PREFIX, Manifest, Sealed, SignedBody
from p2pfleet.core.wire.names import MAX_FRAME_BYTES, MAX_MESSAGE_BYTES
from p2pfleet.core.wire.verified import Verified, VerifiedManifest, as_verified
from p2pfleet.runtime.crypto.private_jobs import entrusted, secret_from

log = logging.getLogger(__name__)

JOBS_KEY = b"p2pfleet-jobs-key-1:"
MEMBERS_KEY = b"p2pfleet-members-key-1:"
RESULTS_PREFIX = b"p2pfleet-results-1:"


class Signer:
    """Signs and derives secrets with the node's identity key."""

    def __init__(self, seed: bytes) -> None:
        """``seed``: the 32 bytes of the identity file."""
        self._key = SigningKey(seed)
        self.peer = PeerId(bytes(self._key.verify_key))
        self.jobs_key = hmac.digest(seed, JOBS_KEY, "sha256")
        """Yields the secrets of own jobs for members. Unlike the identity, it may be copied."""

    def seal(self, body: SignedBody) -> Sealed:
        """Sign a body's canonical bytes, which peers then forward unchanged."""
        raw = encode(body)
        assert len(raw) <= MAX_FRAME_BYTES
        return Sealed(raw, self.peer, self._key.sign(SIGNATURE_PREFIX + raw).signature)

    def sign_results(self, job: JobId, report: bytes) -> bytes:
        """Sign the bytes of a job's ``report.json``. The signature is valid for no wire message."""
        return self._key.sign(RESULTS_PREFIX + job + sha256(report)).signature

    def job_secret(self, salt: bytes, for_members: bool = False) -> bytes:
        """Derive the 32-byte secret of the encrypted own job whose manifest has this ``salt``.

        It depends only on the identity and the salt, so it is never stored.
        """
        return secret_from(self.jobs_key if for_members else bytes(self._key), salt)

    def members_key(self) -> bytes:
        """Derive the seed of the key that a closed project's owner gives to members, not hosts."""
        return hmac.digest(bytes(self._key), MEMBERS_KEY, "sha256")

    @property
    def members_peer(self) -> PeerId:
        """The public half of :meth:`members_key`."""
        return Signer(self.members_key()).peer

    def entrusted(self, job: JobId, box: bytes) -> bytes:
        """Decrypt the 32-byte secret of a job from a box that was made for this key.

        Raises:
            Malformed: :func:`entrusting` did not make the box for this node and job.
        """
        return entrusted(job, box, self._key.to_curve25519_private_key())

    def signed(self, body: SignedBody) -> Verified:
        """Sign a body, and return it as verified without checking the signature."""
        return own_body(self.seal(body), body)


def own_body(sealed: Sealed, body: SignedBody) -> Verified:
    """Return a body that this node has just sealed as verified."""
    return as_verified(sealed, body, _open_as)


def signed_results(publisher: PeerId, job: JobId, report: bytes, signature: bytes) -> bool:
    """Return whether ``signature`` is the publisher's :meth:`Signer.sign_results` of ``report``."""
    try:
        VerifyKey(publisher).verify(RESULTS_PREFIX + job + sha256(report), signature)
    except BadSignatureError, ValueError, TypeError:
        return False
    return True


def open_sealed(sealed: Sealed) -> Verified:
    """Check the signature and decode the body. Raises :class:`Malformed`; safe in any thread."""
    return _open_as(sealed, SignedBody)


def open_stored[V: Verified](records: Iterable[Sealed], kind: type[V], what: str) -> list[V]:
    """Verify stored records and return those of type ``kind``; log and skip damaged ones."""
    found = []
    for sealed in records:
        try:
            found.append(open_sealed(sealed))
        except Malformed as error:
            log.warning("%s in the store is damaged and is left out: %s", what, error)
    return [each for each in found if isinstance(each, kind)]


def stored_manifest(sealed: Sealed) -> Manifest:
    """Open a manifest that this node verified before it stored it."""
    opened = open_sealed(sealed)
    assert isinstance(opened, VerifiedManifest)
    return opened.manifest


def _open_as(sealed: Sealed, kind: Any) -> Verified:
    """Verify a body of a known kind.

    A nested body is never of its parent's kind, which bounds the depth and the number of signatures
    to check.
    """
    try:
        VerifyKey(sealed.signer).verify(SIGNATURE_PREFIX + sealed.body, sealed.signature)
    except (BadSignatureError, ValueError, TypeError) as error:
        raise BadSignature("the signature does not match") from error
    return as_verified(sealed, decode(sealed.body, kind, MAX_FRAME_BYTES), _open_as)


def open_bytes(data: bytes) -> Verified:
    """Decode and verify an encoded :class:`Sealed`, such as a gossiped announcement."""
    return open_sealed(decode(data, Sealed, MAX_MESSAGE_BYTES))
