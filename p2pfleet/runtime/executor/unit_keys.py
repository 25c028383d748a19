"""Hold the keys of encrypted units in memory while the units are in progress.

A node derives the keys of its own jobs, and those of a closed project's from the secret in their
tables. In a private job it waits for the publisher to send them.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Protocol

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.job import MembersTable, PrivateTable, UnitTable
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import START_BYTES, decode_table, kind_of
from p2pfleet.ports.bulk import BlobReader, Packs
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.runtime.crypto.private_jobs import JobCipher, UnitCipher, box_name
from p2pfleet.runtime.crypto.signing import Signer


class SecretOf(Protocol):
    """Derives the secret of an encrypted own job from the salt in its manifest."""

    def __call__(self, salt: bytes, for_members: bool = False, /) -> bytes: ...


class UnitCiphers:
    """The unit ciphers of one job. A node with the job's secret passes ``own``, which derives all.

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


def own_cipher(kind: type[UnitTable], salt: bytes, secret_of: SecretOf) -> JobCipher | None:
    """Return the cipher of an own job with this kind of table, if the job is encrypted."""
    if kind is MembersTable:
        return JobCipher(secret_of(salt, True), salt, for_members=True)
    return JobCipher(secret_of(salt), salt) if issubclass(kind, PrivateTable) else None


def members_cipher(
    manifest: Manifest, table: MembersTable, keys: Sequence[Signer]
) -> JobCipher | None:
    """Return the cipher of a closed project's job, if one of ``keys`` opens a box of its table."""
    boxes, name = (
        {one.recipient: one.box for one in table.boxes},
        box_name(manifest.publisher, manifest.salt),
    )
    for key in keys:
        with suppress(KeyError, Malformed):
            return JobCipher(key.entrusted(name, boxes[key.peer]), manifest.salt, for_members=True)
    return None


def own_lock(packs: BlobReader, manifest: Manifest, secret_of: SecretOf) -> JobCipher | None:
    """Return an own job's cipher; ``None`` if the job is not encrypted or its table is missing.

    Reads only the first bytes of the table. Blocks.
    """
    located = packs.locate(manifest.table)
    if located is None:
        return None
    path, offset, _ = located
    with path.open("rb") as file:
        file.seek(offset)
        return own_cipher(kind_of(file.read(START_BYTES)), manifest.salt, secret_of)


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
