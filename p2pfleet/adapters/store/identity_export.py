"""Export an identity to a passphrase-protected file, and read it back.

The file has a versioned label and the base64 of salt, nonce and ciphertext. The key is derived with
Argon2id at libsodium's moderate limits (3 passes, 256 MiB), fixed by the version so that a file
cannot demand more. The plaintext is MessagePack: seed, network file, admission to a closed network,
and export time.
"""

import base64
import os
import textwrap
from pathlib import Path

import msgspec
from nacl import pwhash
from nacl.exceptions import CryptoError
from nacl.secret import SecretBox
from nacl.utils import random

from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.system.files import open_to_read

MAX_EXPORT_BYTES = 4 * 2**20
_LABEL = "# p2pfleet identity export 1: opens with its passphrase; keep both apart"
_LABEL_START = "# p2pfleet identity export "
_SALT = pwhash.argon2id.SALTBYTES
_LEAST = _SALT + SecretBox.NONCE_SIZE + SecretBox.MACBYTES


class Export(msgspec.Struct, frozen=True, array_like=True):
    """What goes along: the 32-byte ``seed``; ``network``, a whole network.toml; ``admission``, what
    ``network join`` left (empty: nothing); ``exported_ms``, by the clock of the old machine;
    ``machines``, the list of the owner's others."""

    seed: bytes
    network: str
    admission: bytes
    exported_ms: int
    machines: bytes = b""

    def __post_init__(self) -> None:
        if len(self.seed) != 32:
            raise ValueError("the key is not 32 bytes long")


def write_export(path: Path, export: Export, passphrase: str) -> None:
    """Write ``path`` (0600, whole or not at all). Refuses to replace a file that is there.

    Raises :class:`P2pfleetError`. Takes about a second and 256 MiB.
    """
    with os_errors_explained(path):
        if os.path.lexists(path):
            raise usage_error(f"{path} exists already.", "Choose another name.")
        salt = random(_SALT)
        box = SecretBox(_key(passphrase, salt))
        ciphertext = salt + bytes(box.encrypt(msgspec.msgpack.encode(export)))
        lines = textwrap.wrap(base64.b64encode(ciphertext).decode("ascii"), 76)
        replace_file(path, "\n".join((_LABEL, *lines, "")).encode("ascii"))


def read_export(path: Path, passphrase: str) -> Export:
    """What is in ``path``. Raises :class:`P2pfleetError`. Takes about a second and 256 MiB."""
    with os_errors_explained(path), open_to_read(path) as stream:
        data = stream.read(MAX_EXPORT_BYTES + 1)
    label, _, body = data.partition(b"\n")
    text = label.decode("ascii", "replace").strip()
    if len(data) > MAX_EXPORT_BYTES or not text.startswith(_LABEL_START):
        raise usage_error(
            f"{path} is not an exported identity.",
            "Give the file that 'p2pfleet identity export' wrote.",
        )
    version = text.removeprefix(_LABEL_START).partition(":")[0]
    if version != "1":
        raise P2pfleetError(
            f"{path} has version {version[:20]!r}; this p2pfleet reads version 1.",
            "Upgrade p2pfleet.",
            ExitCode.DAMAGED,
        )
    try:
        ciphertext = base64.b64decode(b"".join(body.split()), validate=True)
    except ValueError as error:
        raise _damaged(path) from error
    if len(ciphertext) <= _LEAST:
        raise _damaged(path)
    try:
        plain = SecretBox(_key(passphrase, ciphertext[:_SALT])).decrypt(ciphertext[_SALT:])
    except CryptoError as error:
        raise P2pfleetError(
            f"{path} does not open: the passphrase is wrong or the file is damaged.",
            "Try again; if you are sure of the passphrase, export the identity again.",
        ) from error
    try:
        return msgspec.msgpack.decode(plain, type=Export)
    except msgspec.MsgspecError as error:
        raise _damaged(path) from error


def _key(passphrase: str, salt: bytes) -> bytes:
    try:
        return pwhash.argon2id.kdf(
            SecretBox.KEY_SIZE,
            passphrase.encode(),
            salt,
            opslimit=pwhash.argon2id.OPSLIMIT_MODERATE,
            memlimit=pwhash.argon2id.MEMLIMIT_MODERATE,
        )
    except (RuntimeError, MemoryError, CryptoError) as error:
        raise P2pfleetError(
            "there is not enough memory to turn the passphrase into a key (256 MiB).",
            "Close other programs, and try again.",
        ) from error


def _damaged(path: Path) -> P2pfleetError:
    return P2pfleetError(
        f"{path} is damaged.", "Copy it again from where it was made.", ExitCode.DAMAGED
    )
