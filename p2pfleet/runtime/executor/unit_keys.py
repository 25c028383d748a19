"""Hold the keys of private units in memory while the units are in progress.

A node derives the keys of its own jobs, and waits for the publisher to send those of others.
"""

from __future__ import annotations

from collections.abc import Callable

from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.job import PrivateTable, UnitTable
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import START_BYTES, decode_table, is_private
from p2pfleet.ports.bulk import BlobReader, Packs
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.runtime.crypto.private_jobs import JobCipher, UnitCipher

SecretOf = Callable[[bytes], bytes]
"""Derives the secret of a private own job from the salt in its manifest."""


class UnitCiphers:
    """The unit ciphers of one private job. Its publisher passes ``own``, which derives them all.

    A job with a tolerance keeps keys until it is shut, because a volunteer must read the other
    answers to a unit that it ran.
    """

    def __init__(self, manifest: Manifest, own: JobCipher | None) -> None:
        self._salt = manifest.salt
        self._keeps = isinstance(manifest.comparison, Tolerance)
        self._own = own
        self._here: dict[int, UnitCipher] = {}

    def here(self, unit: int) -> UnitCipher | None:
        """Return a unit's cipher, or ``None`` if its key has not arrived."""
        return self._here.get(unit) if self._own is None else self._own.unit(unit)

    def put(self, unit: int, key: bytes) -> None:
        """Store a unit's key."""
        self._here[unit] = UnitCipher(key, self._salt, unit)

    def drop(self, unit: int) -> None:
        """Forget the key of a unit that has left the pipeline, unless comparisons need it."""
        if not self._keeps:
            self._here.pop(unit, None)


def may_read(table: UnitTable, peer: PeerId) -> bool:
    """Whether a peer may take part in a job: any may, unless the publisher chose some."""
    return not isinstance(table, PrivateTable) or not table.chosen or peer in table.chosen


def own_lock(packs: BlobReader, manifest: Manifest, secret_of: SecretOf) -> JobCipher | None:
    """Return an own job's cipher; ``None`` if the job is not private or its table is missing.

    Reads only the first bytes of the table. Blocks.
    """
    located = packs.locate(manifest.table)
    if located is None:
        return None
    path, offset, _ = located
    with path.open("rb") as file:
        file.seek(offset)
        private = is_private(file.read(START_BYTES))
    return JobCipher(secret_of(manifest.salt), manifest.salt) if private else None


def delegate_of(packs: Packs, manifest: Manifest) -> PeerId | None:
    """Return the peer that gives out a private job's keys while its publisher is away.

    The job's table must be in ``packs``. Blocks.
    """
    table = decode_table(packs.read(manifest.table))
    return table.delegate if isinstance(table, PrivateTable) else None


def encrypted_within(cipher: UnitCipher, output: bytes, manifest: Manifest) -> bytes:
    """Encrypt an output. Raises :class:`ExecutionFault` if that exceeds the job's limit."""
    encrypted = cipher.encrypt("output", output)
    most = manifest.limits.output_bytes
    if len(encrypted) > most:
        raise ExecutionFault(
            "output", f"the encrypted output has {len(encrypted)} bytes where {most} are allowed"
        )
    return encrypted
