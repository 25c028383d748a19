"""Independent implementation of ``private-jobs.md``; see ``independent.py``."""

from __future__ import annotations

import hashlib
from typing import Any

import msgpack
from independent import Refused, need
from independent import judge_table as judge_any
from independent_compression import unpacked
from nacl import bindings
from nacl.exceptions import CryptoError
from nacl.public import PrivateKey, SealedBox


def mac(key: str, message: bytes) -> str:
    """HMAC-SHA-256, written out."""
    padded = bytes.fromhex(key).ljust(64, b"\0")
    inner = hashlib.sha256(bytes(one ^ 0x36 for one in padded) + message).digest()
    return hashlib.sha256(bytes(one ^ 0x5C for one in padded) + inner).hexdigest()


def unit_key(secret: str, unit: int) -> str:
    return mac(secret, b"p2pfleet-private-unit-1:" + unit.to_bytes(8, "big"))


def input_key(salt: str, data: str) -> str:
    return mac(b"p2pfleet-input-key-1:".hex() + salt, bytes.fromhex(data))


def purpose_key(key: str, purpose: str) -> str:
    return mac(key, f"p2pfleet-private-{purpose}-1:".encode())


def padded(length: int) -> int:
    """The least length from there on that ends in as many zero bits as it has to."""
    digits = f"{length:b}"
    kept = len(f"{len(digits) - 1:b}") + 1 if length > 1 else 1
    free = max(0, len(digits) - kept)
    while length % 2**free:
        length += 2**free - length % 2**free
    return length


def _place(salt: str, unit: int) -> bytes:
    return b"p2pfleet-private-1:" + bytes.fromhex(salt) + unit.to_bytes(8, "big")


def _nonce(key: str, place: bytes, plain: bytes) -> bytes:
    return bytes.fromhex(mac(key, place + plain))[:24]


def encrypted(key: str, purpose: str, salt: str, unit: int, data: str) -> str:
    own, place = purpose_key(key, purpose), _place(salt, unit)
    plain = bytes.fromhex(data) + b"\x80"
    plain += bytes(padded(len(plain)) - len(plain))
    nonce = _nonce(own, place, plain)
    cipher = bytes.fromhex(mac(own, b"p2pfleet-private-cipher-1:"))
    encrypt = bindings.crypto_aead_xchacha20poly1305_ietf_encrypt
    return (nonce + encrypt(plain, place, nonce, cipher)).hex()


def decrypted(key: str, purpose: str, salt: str, unit: int, ciphertext: str) -> str:
    own, place, raw = purpose_key(key, purpose), _place(salt, unit), bytes.fromhex(ciphertext)
    need(len(raw) >= 41, "cipher")
    cipher = bytes.fromhex(mac(own, b"p2pfleet-private-cipher-1:"))
    try:
        plain = bindings.crypto_aead_xchacha20poly1305_ietf_decrypt(
            raw[24:], place, raw[:24], cipher
        )
    except CryptoError as error:
        raise Refused("cipher") from error
    data, mark, rest = plain.rpartition(b"\x80")
    need(mark != b"" and not any(rest), "padding")
    need(len(plain) == padded(len(data) + 1), "padding")
    need(raw[:24] == _nonce(own, place, plain), "nonce")
    return data.hex()


def keys_in(box: str, receiver: str) -> list[str]:
    joined = SealedBox(PrivateKey(bytes.fromhex(receiver))).decrypt(bytes.fromhex(box)).hex()
    return [joined[at : at + 64] for at in range(0, len(joined), 64)]


def entrusted(box: str, seed: str, job: str) -> str:
    """The secret that a delegate finds in a box, with the scalar of its Ed25519 key."""
    scalar = hashlib.sha512(bytes.fromhex(seed)).digest()[:32]
    try:
        content = SealedBox(PrivateKey(scalar)).decrypt(bytes.fromhex(box)).hex()
    except CryptoError as error:
        raise Refused("box") from error
    need(len(content) == 128 and content[:64] == job, "job")
    return content[64:]


def members_key(owner: str) -> str:
    return mac(owner, b"p2pfleet-members-key-1:")


def members_input(case: dict[str, Any]) -> str:
    """Open a box with the members' key, and with its secret decrypt an input of one block."""
    named = b"p2pfleet-members-job-1:" + bytes.fromhex(case["publisher"] + case["salt"])
    secret = entrusted(case["box"], case["members_key"], hashlib.sha256(named).hexdigest())
    key = unit_key(secret, case["unit"])
    data = decrypted(key, "input", case["salt"], case["unit"], case["sealed"])
    length, (block,) = msgpack.unpackb(bytes.fromhex(data))
    return (unpacked(msgpack.packb(block), length) or b"").hex()


def judge_table(data: bytes, manifest: dict[str, Any]) -> str:
    found = judge_any(data, manifest, "private table")
    return "refuse shards" if found == "accept" and manifest["shards"] > 1 else found
