"""Commit and reveal: a volunteer commits to a result before any result is disclosed.

A commitment binds the *bytes* of an output to the volunteer, the unit and the attempt, so it cannot
be made from a digest that others revealed. The nonces of a batch of units derive from one seed,
whose hash is sent with the commitments. Revealing the seed opens the whole batch, and no commitment
can be opened in two ways.
"""

import hashlib

from p2pfleet.core.model.ids import JobId, NetworkId, PeerId

SEED_BYTES = 32

_SEED = b"p2pfleet-seed-1:"
_NONCE = b"p2pfleet-nonce-1:"
_COMMITMENT = b"p2pfleet-commitment-1:"


def seed_hash(seed: bytes) -> bytes:
    """Return the hash that commits to a seed."""
    assert len(seed) == SEED_BYTES
    return hashlib.sha256(_SEED + seed).digest()


def nonce(seed: bytes, job: JobId, unit: int, attempt: int) -> bytes:
    """Derive a unit's nonce, which keeps a small output from being guessed from its commitment."""
    assert len(seed) == SEED_BYTES
    return hashlib.sha256(
        _NONCE + seed + job + unit.to_bytes(8, "big") + attempt.to_bytes(1, "big")
    ).digest()


def commitment(
    network: NetworkId,
    job: JobId,
    unit: int,
    attempt: int,
    peer: PeerId,
    seed: bytes,
    output: bytes | memoryview,
) -> bytes:
    """Return the commitment of ``peer`` to the canonical bundle ``output``.

    Every hashed field but the last has a fixed length, so the concatenation is unambiguous.
    """
    hasher = hashlib.sha256(
        _COMMITMENT
        + network
        + job
        + unit.to_bytes(8, "big")
        + attempt.to_bytes(1, "big")
        + peer
        + nonce(seed, job, unit, attempt)
    )
    hasher.update(output)
    return hasher.digest()
