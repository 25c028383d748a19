"""Encrypt the inputs and outputs of private jobs per unit (``protocol/private-jobs.md``).

Each unit's key is derived from the publisher's job secret, and its input and output keys from that.
Encryption is deterministic: volunteers with the unit's key and equal outputs vote for the same
digest, while others cannot test a guess. Data is encrypted in transit and on disk; keys stay in
memory.
"""

from __future__ import annotations

import hmac
from collections.abc import Sequence
from typing import Final, Literal

from nacl.bindings import (
    crypto_aead_xchacha20poly1305_ietf_decrypt,
    crypto_aead_xchacha20poly1305_ietf_encrypt,
)
from nacl.exceptions import CryptoError
from nacl.public import PrivateKey, PublicKey, SealedBox
from nacl.signing import VerifyKey

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import JobId, PeerId

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 24
AROUND_BYTES: Final = NONCE_BYTES + 16
"""What encryption adds to the padded data: the nonce before it, the tag behind it."""

_PLACE: Final = b"p2pfleet-private-1:"
_UNIT: Final = b"p2pfleet-private-unit-1:"
_CIPHER: Final = b"p2pfleet-private-cipher-1:"
_PURPOSES: Final = {
    "input": b"p2pfleet-private-input-1:",
    "output": b"p2pfleet-private-output-1:",
    "draft": b"p2pfleet-private-draft-1:",
}

Purpose = Literal["input", "output", "draft"]


class UnitCipher:
    """What the key of one unit opens. ``salt`` is that of the job's manifest."""

    def __init__(self, key: bytes, salt: bytes, unit: int) -> None:
        assert len(key) == KEY_BYTES
        self.key = key
        self._place = _PLACE + salt + unit.to_bytes(8, "big")

    @property
    def output_key(self) -> bytes:
        """Opens the unit's output, and tells nothing of its input: 32 bytes."""
        return self._key("output")

    def _key(self, purpose: Purpose) -> bytes:
        return hmac.digest(self.key, _PURPOSES[purpose], "sha256")

    def seal(self, purpose: Purpose, data: bytes) -> bytes:
        """The encrypted input or output; the same for the same data."""
        return _seal(self._key(purpose), self._place, data)

    def open(self, purpose: Purpose, sealed: bytes) -> bytes:
        """What :meth:`seal` was given. Raises :class:`Malformed` for anything that it did not make
        with this key for this purpose."""
        return _open(self._key(purpose), self._place, sealed)


class JobCipher:
    """The keys of all units of one job, for its publisher."""

    def __init__(self, secret: bytes, salt: bytes) -> None:
        assert len(secret) == KEY_BYTES
        self._secret = secret
        self._salt = salt

    def unit(self, number: int) -> UnitCipher:
        """The lock of one unit."""
        key = hmac.digest(self._secret, _UNIT + number.to_bytes(8, "big"), "sha256")
        return UnitCipher(key, self._salt, number)

    def boxed(self, units: Sequence[int], recipient: bytes) -> bytes:
        """The keys of ``units``, one after the other, in a box that only the owner of the X25519
        key ``recipient`` can open. Raises :class:`Malformed` if that is no key."""
        keys = b"".join(self.unit(number).key for number in units)
        try:
            return SealedBox(PublicKey(recipient)).encrypt(keys)
        except CryptoError as error:
            raise Malformed("not a key that a box can be made for") from error


class KeyBox:
    """Receives keys. Its own key is drawn for each run of the node and kept nowhere, so that what
    was sent to it cannot be opened later, whoever recorded it and whatever disk is read."""

    def __init__(self) -> None:
        self._key = PrivateKey.generate()
        self.public = bytes(self._key.public_key)

    def keys(self, box: bytes, count: int) -> list[bytes]:
        """The ``count`` keys in a box. Raises :class:`Malformed`."""
        try:
            joined = SealedBox(self._key).decrypt(box)
        except (CryptoError, ValueError) as error:
            raise Malformed("the box was not made for this node") from error
        if len(joined) != count * KEY_BYTES:
            raise Malformed("the box does not hold a key for each unit")
        return [joined[at : at + KEY_BYTES] for at in range(0, len(joined), KEY_BYTES)]


def entrusting(job: JobId, secret: bytes, delegate: PeerId) -> bytes:
    """A job's secret in a box that the delegate can open whenever it has its identity. Raises
    :class:`Malformed` if no box can be made for that peer."""
    try:
        key = VerifyKey(delegate).to_curve25519_public_key()
        return SealedBox(key).encrypt(job + secret)
    except CryptoError as error:
        raise Malformed("not a key that a box can be made for") from error


def entrusted(job: JobId, box: bytes, key: PrivateKey) -> bytes:
    """The secret in such a box. Raises :class:`Malformed`.

    The box names its job: else who got hold of one could hand it in as that of a job of its own,
    and be given the other's keys.
    """
    try:
        content = SealedBox(key).decrypt(box)
    except (CryptoError, ValueError) as error:
        raise Malformed("the box was not made for this node") from error
    if len(content) != len(job) + KEY_BYTES or content[: len(job)] != job:
        raise Malformed("the box holds the secret of another job")
    return content[len(job) :]


def sealed_output(output_key: bytes, salt: bytes, unit: int, output: bytes) -> bytes:
    """The bytes that were voted for, from a unit's output and the key of it: for verifiers."""
    return _seal(output_key, _PLACE + salt + unit.to_bytes(8, "big"), output)


def sealed_length(length: int) -> int:
    """How many bytes ``length`` bytes of data take when they are encrypted."""
    return padded_length(length + 1) + AROUND_BYTES


def padded_length(length: int) -> int:
    """The length that data of ``length`` bytes are padded to: at most an eighth more.

    The scheme is Padme (Nikitin et al., "Reducing Metadata Leakage from Encrypted Files and
    Communication with PURBs", 2019): only the leading bits of a length stay.
    """
    assert length >= 1
    exponent = length.bit_length() - 1
    cleared = max(0, exponent - exponent.bit_length())
    return -(-length >> cleared) << cleared


def _seal(key: bytes, place: bytes, data: bytes) -> bytes:
    padded = (data + b"\x80").ljust(padded_length(len(data) + 1), b"\0")
    nonce = _nonce(key, place, padded)
    cipher = hmac.digest(key, _CIPHER, "sha256")
    return nonce + crypto_aead_xchacha20poly1305_ietf_encrypt(padded, place, nonce, cipher)


def _open(key: bytes, place: bytes, sealed: bytes) -> bytes:
    nonce, rest = sealed[:NONCE_BYTES], sealed[NONCE_BYTES:]
    cipher = hmac.digest(key, _CIPHER, "sha256")
    try:
        padded = crypto_aead_xchacha20poly1305_ietf_decrypt(rest, place, nonce, cipher)
    except (CryptoError, ValueError, TypeError) as error:
        raise Malformed("it was not encrypted with this unit's key") from error
    data = padded.rstrip(b"\0")
    if not data.endswith(b"\x80") or len(padded) != padded_length(len(data)):
        raise Malformed("it is not padded as it has to be")
    # Else one key's holder could write one answer in many ways, or find bytes that open to other
    # data under another key.
    if not hmac.compare_digest(nonce, _nonce(key, place, padded)):
        raise Malformed("its nonce does not belong to what it holds")
    return data[:-1]


def _nonce(key: bytes, place: bytes, padded: bytes) -> bytes:
    mac = hmac.new(key, place, "sha256")
    mac.update(padded)
    return mac.digest()[:NONCE_BYTES]
