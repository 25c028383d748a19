"""Vectors for ``private-jobs.md``: keys, ciphertexts, key boxes and private tables."""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Iterable
from typing import Any

import msgspec
from nacl.bindings import crypto_aead_xchacha20poly1305_ietf_encrypt
from nacl.public import Box, PrivateKey
from nacl.signing import SigningKey
from samples import ALICE, MANIFEST, PRIVATE_TABLE, PUBLISHER, seed_of

from p2pfleet.core.model.ids import cid_of, sha256
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import job_id
from p2pfleet.runtime.crypto.private_jobs import (
    JobCipher,
    Purpose,
    UnitCipher,
    box_name,
    padded_length,
)
from p2pfleet.runtime.crypto.signing import Signer

Case = dict[str, Any]
SALT = MANIFEST.salt
SECRET = seed_of("the secret of a private job")
JOB = JobCipher(SECRET, SALT)


def private() -> Iterable[Case]:
    for unit in (0, 3, 999_999):
        lock = JOB.unit(unit)
        yield {
            "about": f"the keys of unit {unit}",
            "judged": "keys",
            "secret": SECRET.hex(),
            "unit": unit,
            "key": lock.key.hex(),
            "purposes": [_key(lock, purpose).hex() for purpose in ("input", "output")],
        }
    yield from _ciphertexts()
    for length in (1, 2, 7, 8, 9, 15, 16, 17, 100, 1_000, 1_025, 65_537, 2**20 + 1, 2**34):
        yield {
            "about": f"{length} bytes", "judged": "length", "length": length,
            "padded": padded_length(length),
        }  # fmt: skip
    for about, units in (("one key", (3,)), ("three keys", (9, 0, 3))):
        receiver = seed_of(f"receiver of {about}")
        keys = [JOB.unit(unit).key for unit in units]
        yield {
            "about": f"a box with {about}",
            "judged": "box",
            "receiver": receiver.hex(),
            "box": _box(b"".join(keys), PrivateKey(receiver)).hex(),
            "keys": [key.hex() for key in keys],
        }
    yield _entrusted()
    yield _for_members()
    yield from _tables()


def _entrusted() -> Case:
    """A job's secret on its way to a delegate, whose identity has this seed."""
    seed, job = seed_of("a delegate"), sha256(b"a private job")
    return {
        "about": "a job's secret for its delegate",
        "judged": "entrusted",
        "seed": seed.hex(),
        "job": job.hex(),
        "box": _box(job + SECRET, SigningKey(seed).to_curve25519_private_key()).hex(),
        "secret": SECRET.hex(),
    }


def _for_members() -> Case:
    """From a project's owner to an input, as a member that joins later reads it."""
    owner, data = seed_of("an owner"), b"a row that compresses well, " * 8
    key = Signer(owner).members_key()
    content = box_name(PUBLISHER.peer, SALT) + SECRET
    return {
        "about": "an input of a closed project's job", "judged": "members", "owner": owner.hex(),
        "members_key": key.hex(), "publisher": PUBLISHER.peer.hex(), "salt": SALT.hex(), "unit": 3,
        "box": _box(content, SigningKey(key).to_curve25519_private_key()).hex(),
        "sealed": JobCipher(SECRET, SALT, for_members=True).unit(3).encrypt("input", data).hex(),
        "data": data.hex(),
    }  # fmt: skip


def _key(lock: UnitCipher, purpose: str) -> bytes:
    return hmac.digest(lock.key, f"p2pfleet-private-{purpose}-1:".encode(), "sha256")


def _box(joined: bytes, receiver: PrivateKey) -> bytes:
    """A ``crypto_box_seal`` box whose throw-away key is always the same."""
    own, key = PrivateKey(seed_of("thrown away")), receiver.public_key
    nonce = hashlib.blake2b(bytes(own.public_key) + bytes(key), digest_size=24).digest()
    return bytes(own.public_key) + Box(own, key).encrypt(joined, nonce).ciphertext


def _ciphertexts() -> Iterable[Case]:
    lock = JOB.unit(3)
    where = {"key": lock.key.hex(), "salt": SALT.hex(), "unit": 3}
    purposes: tuple[Purpose, ...] = ("input", "output")
    for about, data in (
        ("nothing", b""),
        ("one byte that looks like padding", b"\x80"),
        ("zeros", bytes(5)),
        ("a text", b"what nobody else may read"),
    ):
        for purpose in purposes:
            yield {
                "about": f"{about}, as an {purpose}", "judged": "sealed", **where,
                "purpose": purpose, "data": data.hex(), "sealed": lock.encrypt(purpose, data).hex(),
            }  # fmt: skip
    prompt, tokens = b"the input of a job without keys", bytes([7, 0, 0, 0])
    derived = UnitCipher.of_input(prompt, SALT, 3)
    yield {
        "about": "a draft, under the key of its input", "judged": "sealed", **where,
        "key": derived.key.hex(), "input": prompt.hex(), "purpose": "draft", "data": tokens.hex(),
        "sealed": derived.encrypt("draft", tokens).hex(),
    }  # fmt: skip
    good = b"seven b\x80"
    for about, rule, padded, of in (
        ("a nonce that was drawn", "nonce", good, None),
        ("more padding than there has to be", "padding", good + bytes(8), good + bytes(8)),
        ("no end of the data", "padding", bytes(8), bytes(8)),
    ):
        yield {
            "about": about, "judged": "refused", **where, "purpose": "output", "rule": rule,
            "sealed": _by_hand(lock, padded, of).hex(),
        }  # fmt: skip


def _by_hand(lock: UnitCipher, padded: bytes, of: bytes | None) -> bytes:
    """What somebody with the key could write, with the nonce ``of`` something, or any."""
    key = lock.output_key
    place = b"p2pfleet-private-1:" + SALT + (3).to_bytes(8, "big")
    nonce = seed_of("a nonce")[:24] if of is None else hmac.digest(key, place + of, "sha256")[:24]
    cipher = hmac.digest(key, b"p2pfleet-private-cipher-1:", "sha256")
    return nonce + crypto_aead_xchacha20poly1305_ietf_encrypt(padded, place, nonce, cipher)


def _tables() -> Iterable[Case]:
    replace = msgspec.structs.replace
    chosen = replace(PRIVATE_TABLE, chosen=(ALICE.peer,))
    for about, verdict, table, terms in (
        ("for everybody", "accept", PRIVATE_TABLE, {}),
        ("for one", "accept", chosen, {}),
        ("with a delegate", "accept", replace(PRIVATE_TABLE, delegate=ALICE.peer), {}),
        ("in two shards", "refuse shards", chosen, {"shards": 2}),
        ("another number of units", "refuse units", chosen, {"units": MANIFEST.units + 1}),
    ):
        data = encode(table)
        promised = replace(
            MANIFEST, **{"table": cid_of(data), "table_bytes": len(data), "shards": 1, **terms}
        )
        sealed = PUBLISHER.seal(promised)
        yield {
            "about": f"table: {about}",
            "judged": "table",
            "manifest": encode(sealed).hex(),
            "job": job_id(sealed).hex(),
            "table": data.hex(),
            "sha256": sha256(data).hex(),
            "verdict": verdict,
        }
