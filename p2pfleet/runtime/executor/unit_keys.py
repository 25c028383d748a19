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
"""Makes the secret of a node's own private job from the salt in its manifest."""


class UnitCiphers:
    """Those of one job; ``own`` is there at its publisher.

    Where answers are compared within a tolerance, keys are kept until the job is shut: who ran a
    unit has to read the others' answers to it.
    """

    def __init__(self, manifest: Manifest, own: JobCipher | None) -> None:
        self._salt = manifest.salt
        self._keeps = isinstance(manifest.comparison, Tolerance)
        self._own = own
        self._here: dict[int, UnitCipher] = {}

    def here(self, unit: int) -> UnitCipher | None:
        """The lock of a unit, if its key is here."""
        return self._here.get(unit) if self._own is None else self._own.unit(unit)

    def put(self, unit: int, key: bytes) -> None:
        """The key of a unit has come."""
        self._here[unit] = UnitCipher(key, self._salt, unit)

    def drop(self, unit: int) -> None:
        """Nobody runs the unit here any more."""
        if not self._keeps:
            self._here.pop(unit, None)


def may_read(table: UnitTable, peer: PeerId) -> bool:
    """Whether a peer may take part in a job: everybody, unless its publisher chose some."""
    return not isinstance(table, PrivateTable) or not table.chosen or peer in table.chosen


def own_lock(packs: BlobReader, manifest: Manifest, secret_of: SecretOf) -> JobCipher | None:
    """The lock of a job of this node's own; ``None`` if it is not private by the first bytes of its
    table, or that is not here. Blocks."""
    located = packs.locate(manifest.table)
    if located is None:
        return None
    path, offset, _ = located
    with path.open("rb") as file:
        file.seek(offset)
        private = is_private(file.read(START_BYTES))
    return JobCipher(secret_of(manifest.salt), manifest.salt) if private else None


def delegate_of(packs: Packs, manifest: Manifest) -> PeerId | None:
    """Who gives out the keys of a private job, whose table is here, while its publisher is away.
    Blocks."""
    table = decode_table(packs.read(manifest.table))
    return table.delegate if isinstance(table, PrivateTable) else None


def sealed_within(lock: UnitCipher, output: bytes, manifest: Manifest) -> bytes:
    """A unit's output, encrypted. Raises :class:`ExecutionFault` if that is more than the job
    allows."""
    sealed = lock.seal("output", output)
    most = manifest.limits.output_bytes
    if len(sealed) > most:
        raise ExecutionFault(
            "output", f"the encrypted output has {len(sealed)} bytes where {most} are allowed"
        )
    return sealed
