"""Encrypt the inputs and outputs of a job per unit (``protocol/private-jobs.md``).

Each unit's key is derived from the publisher's job secret, and its input and output keys from that.
Encryption is deterministic: volunteers with the unit's key and equal outputs vote for the same
digest, while others cannot test a guess. Data is encrypted in transit and on disk; keys stay in
memory. In a private job each volunteer gets the keys of its units, and in a closed project's job
each member gets the secret.
"""

import hmac
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, Literal

from nacl.bindings import (
    crypto_aead_xchacha20poly1305_ietf_decrypt,
    crypto_aead_xchacha20poly1305_ietf_encrypt,
)
from nacl.exceptions import CryptoError
from nacl.public import PrivateKey, PublicKey, SealedBox
from nacl.signing import VerifyKey

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import JobId, PeerId, sha256
from p2pfleet.core.model.job import MAX_BLOB_BYTES, SecretBox

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 24
AROUND_BYTES: Final = NONCE_BYTES + 16
"""What encryption adds to the padded data: a leading nonce and a trailing tag."""

_CONTEXT: Final = b"p2pfleet-private-1:"
_UNIT: Final = b"p2pfleet-private-unit-1:"
_CIPHER: Final = b"p2pfleet-private-cipher-1:"
_SECRET: Final = b"p2pfleet-private-job-1:"
_BOXES: Final = b"p2pfleet-members-job-1:"
_OF_INPUT: Final = b"p2pfleet-input-key-1:"
_PURPOSES: Final = {
    "input": b"p2pfleet-private-input-1:",
    "output": b"p2pfleet-private-output-1:",
    "draft": b"p2pfleet-private-draft-1:",
}

Purpose = Literal["input", "output", "draft"]


class UnitCipher:
    """Encrypts and decrypts one unit's data. ``salt`` comes from the job's manifest.

    With ``blocks``, an input is encrypted as a list of blocks, which may be compressed. An output
    never is: it must be the same bytes at every voter, which compressors do not promise.
    """

    def __init__(self, key: bytes, salt: bytes, unit: int, blocks: bool = False) -> None:
        assert len(key) == KEY_BYTES
        self.key, self._blocks = key, blocks
        self._context = _CONTEXT + salt + unit.to_bytes(8, "big")

    @classmethod
    def of_input(cls, data: bytes, salt: bytes, unit: int) -> UnitCipher:
        """Return the cipher that only those can derive who have an unencrypted unit's input."""
        return cls(hmac.digest(_OF_INPUT + salt, data, "sha256"), salt, unit)

    @property
    def output_key(self) -> bytes:
        """The 32-byte key that decrypts the unit's output but not its input."""
        return self._key("output")

    def _key(self, purpose: Purpose) -> bytes:
        return hmac.digest(self.key, _PURPOSES[purpose], "sha256")

    def encrypt(self, purpose: Purpose, data: bytes, shrink: bool = True) -> bytes:
        """Encrypt ``data`` deterministically. Blocks are compressed if they may ``shrink``."""
        if purpose == "input" and self._blocks:
            from p2pfleet.encoding.compression import compress_all  # imports numpy, which is slow

            data = compress_all(data, shrink)
        return _encrypt(self._key(purpose), self._context, data)

    def decrypt(
        self, purpose: Purpose, ciphertext: bytes, most_bytes: int = MAX_BLOB_BYTES
    ) -> bytes:
        """Decrypt the result of :meth:`encrypt`, unpacking no more than ``most_bytes``.

        Raises:
            Malformed: ``ciphertext`` was not made with this key for this purpose.
        """
        data = _decrypt(self._key(purpose), self._context, ciphertext)
        if purpose == "input" and self._blocks:
            from p2pfleet.encoding.compression import decompress_all

            return decompress_all(data, most_bytes)
        return data


class JobCipher:
    """Derives the keys of all units from a job's secret, which may be ``for_members``.

    The inputs of such a job are to be compressed if it ``shrinks``.
    """

    def __init__(
        self, secret: bytes, salt: bytes, for_members: bool = False, shrinks: bool = True
    ) -> None:
        assert len(secret) == KEY_BYTES
        self.for_members, self.shrinks = for_members, shrinks
        self._secret = secret
        self._salt = salt

    def unit(self, number: int) -> UnitCipher:
        """Return the cipher of one unit."""
        key = hmac.digest(self._secret, _UNIT + number.to_bytes(8, "big"), "sha256")
        return UnitCipher(key, self._salt, number, blocks=self.for_members)

    def boxes(self, publisher: PeerId, recipients: Iterable[PeerId]) -> Iterator[SecretBox]:
        """Encrypt the secret for each of ``recipients`` that is a valid key."""
        for peer in recipients:
            with suppress(Malformed):
                yield SecretBox(
                    peer, entrusting(box_name(publisher, self._salt), self._secret, peer)
                )

    def boxed(self, units: Sequence[int], recipient: bytes) -> bytes:
        """Encrypt the concatenated keys of ``units`` to the X25519 key ``recipient``.

        Raises:
            Malformed: ``recipient`` is not a valid key.
        """
        keys = b"".join(self.unit(number).key for number in units)
        try:
            return SealedBox(PublicKey(recipient)).encrypt(keys)
        except CryptoError as error:
            raise Malformed("not a key that a box can be made for") from error


class KeyBox:
    """Receives unit keys under an X25519 key that exists only in this process's memory.

    That gives forward secrecy: recorded traffic cannot be decrypted later from any disk.
    """

    def __init__(self) -> None:
        self._key = PrivateKey.generate()
        self.public = bytes(self._key.public_key)

    def keys(self, box: bytes, count: int) -> list[bytes]:
        """Decrypt a box that holds ``count`` keys. Raises :class:`Malformed`."""
        try:
            joined = SealedBox(self._key).decrypt(box)
        except (CryptoError, ValueError) as error:
            raise Malformed("the box was not made for this node") from error
        if len(joined) != count * KEY_BYTES:
            raise Malformed("the box does not hold a key for each unit")
        return [joined[at : at + KEY_BYTES] for at in range(0, len(joined), KEY_BYTES)]


def secret_from(key: bytes, salt: bytes) -> bytes:
    """Derive a job's secret from a key of its publisher."""
    return hmac.digest(key, _SECRET + salt, "sha256")


def box_name(publisher: PeerId, salt: bytes) -> JobId:
    """Return what a box in a unit table names in place of the job's id, which depends on it."""
    return JobId(sha256(_BOXES + publisher + salt))


def entrusting(job: JobId, secret: bytes, delegate: PeerId) -> bytes:
    """Encrypt a job's secret to an identity key, as that of its delegate.

    Raises:
        Malformed: ``delegate`` is not a valid key.
    """
    try:
        key = VerifyKey(delegate).to_curve25519_public_key()
        return SealedBox(key).encrypt(job + secret)
    except CryptoError as error:
        raise Malformed("not a key that a box can be made for") from error


def entrusted(job: JobId, box: bytes, key: PrivateKey) -> bytes:
    """Decrypt the secret in a box from :func:`entrusting`. Raises :class:`Malformed`.

    The box names its job. Otherwise a peer could present a captured box as that of its own job, and
    be given the other job's keys.
    """
    try:
        content = SealedBox(key).decrypt(box)
    except (CryptoError, ValueError) as error:
        raise Malformed("the box was not made for this node") from error
    if len(content) != len(job) + KEY_BYTES or content[: len(job)] != job:
        raise Malformed("the box holds the secret of another job")
    return content[len(job) :]


def encrypted_output(output_key: bytes, salt: bytes, unit: int, output: bytes) -> bytes:
    """Encrypt an output with its output key, so that a verifier can check the voted digest."""
    return _encrypt(output_key, _CONTEXT + salt + unit.to_bytes(8, "big"), output)


def encrypted_length(length: int) -> int:
    """Return the encrypted size of ``length`` bytes."""
    return padded_length(length + 1) + AROUND_BYTES


def padded_length(length: int) -> int:
    """Return the padded size of ``length`` bytes, which is at most an eighth larger.

    The scheme is Padme (Nikitin et al., "Reducing Metadata Leakage from Encrypted Files and
    Communication with PURBs", 2019): only the leading bits of a length stay.
    """
    assert length >= 1
    exponent = length.bit_length() - 1
    cleared = max(0, exponent - exponent.bit_length())
    return -(-length >> cleared) << cleared


def _encrypt(key: bytes, context: bytes, data: bytes) -> bytes:
    padded = (data + b"\x80").ljust(padded_length(len(data) + 1), b"\0")
    nonce = _nonce(key, context, padded)
    cipher = hmac.digest(key, _CIPHER, "sha256")
    return nonce + crypto_aead_xchacha20poly1305_ietf_encrypt(padded, context, nonce, cipher)


def _decrypt(key: bytes, context: bytes, ciphertext: bytes) -> bytes:
    nonce, rest = ciphertext[:NONCE_BYTES], ciphertext[NONCE_BYTES:]
    cipher = hmac.digest(key, _CIPHER, "sha256")
    try:
        padded = crypto_aead_xchacha20poly1305_ietf_decrypt(rest, context, nonce, cipher)
    except (CryptoError, ValueError, TypeError) as error:
        raise Malformed("it was not encrypted with this unit's key") from error
    data = padded.rstrip(b"\0")
    if not data.endswith(b"\x80") or len(padded) != padded_length(len(data)):
        raise Malformed("it is not padded as it has to be")
    # Without this check, a key's holder could encrypt one answer in many ways, or craft bytes that
    # decrypt to other data under another key.
    if not hmac.compare_digest(nonce, _nonce(key, context, padded)):
        raise Malformed("its nonce does not belong to what it holds")
    return data[:-1]


def _nonce(key: bytes, context: bytes, padded: bytes) -> bytes:
    mac = hmac.new(key, context, "sha256")
    mac.update(padded)
    return mac.digest()[:NONCE_BYTES]
