"""Read the stored inputs of the items that are published again."""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import Any

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.job import PrivateTable, UnitTable
from p2pfleet.core.model.rows import NO_ROWS, RowLayout
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import decode_table, options_of
from p2pfleet.jobs.submit.items import stored_items
from p2pfleet.ports.bulk import Packs
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.runtime.executor.unit_keys import SecretOf


@dataclass(frozen=True)
class Retried:
    """The units of a job that are published again.

    Attributes:
        names: What each of ``units`` is called.
        inputs: The fingerprint of the job's input files.
        rows: The rows in each of ``units``, if the job counted them.
    """

    job: JobId
    manifest: Manifest
    units: tuple[int, ...]
    names: tuple[str, ...]
    inputs: str
    rows: RowLayout = NO_ROWS

    def told(self) -> dict[str, Any]:
        """Return what the job's note and the report of its results say about the retry."""
        return {"job": self.job.hex(), "units": list(self.units)}


@dataclass(frozen=True)
class StoredUnits:
    """Retried units whose model and inputs are still in the packs."""

    retried: Retried
    table: UnitTable

    @classmethod
    def pinned(cls, retried: Retried, packs: FilePacks, holder: bytes) -> StoredUnits | None:
        """Pin what a retry needs for ``holder``; return ``None`` if a part is gone. Blocks."""
        manifest = retried.manifest
        if not packs.pin_present(holder, [manifest.table]):
            return None
        table = decode_table(packs.read(manifest.table))
        units = set(map(options_of(table).unit_of, retried.units))
        needed = {manifest.model, *(table.packs[table.units[unit].pack] for unit in units)}
        needed.update(blob.cid for blob in options_of(table).weights)
        return cls(retried, table) if packs.pin_present(holder, sorted(needed)) == needed else None

    def read(self, packs: Packs, secret_of: SecretOf) -> Generator[tuple[str, bytes], None, None]:
        """Yield each unit's name and input, decrypted if the job is private. Blocks."""
        salt = self.retried.manifest.salt
        lock = JobCipher(secret_of(salt), salt) if isinstance(self.table, PrivateTable) else None
        options, held, inputs = options_of(self.table), -1, []
        for item, name in zip(self.retried.units, self.retried.names, strict=True):
            if (unit := options.unit_of(item)) != held:
                held, inputs = unit, stored_items(packs, self.table, unit, options.batch > 0, lock)
            yield name, inputs[item - options.items_of(unit).start]
