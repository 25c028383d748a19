"""Read the stored inputs of the items that are published again."""

from collections.abc import Generator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.job import UnitTable
from p2pfleet.core.model.rows import NO_ROWS, RowLayout
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import decode_table, options_of
from p2pfleet.ports.bulk import Packs
from p2pfleet.publishing.node.submit.items import stored_items
from p2pfleet.publishing.records.job_note import RetryOf
from p2pfleet.runtime.executor.unit_keys import SecretOf, own_cipher


class Source(NamedTuple):
    """A job that has retried items, and their ``names`` by its own numbers, in ascending order."""

    manifest: Manifest
    names: Mapping[int, str]


@dataclass(frozen=True)
class Retried:
    """The units of a job that are published again.

    Attributes:
        manifest: That of the job's last part, whose model the retry takes.
        inputs: The fingerprint of the job's input files.
        sources: That job, or those of its parts that have some of ``units``.
        rows: The rows in each of ``units``, if the job counted them.
        chained: The new job is a retry of ``job``. Otherwise it is a further part of that task.
    """

    job: JobId
    manifest: Manifest
    units: tuple[int, ...]
    inputs: str
    sources: tuple[Source, ...]
    rows: RowLayout = NO_ROWS
    chained: bool = True

    @property
    def link(self) -> RetryOf | None:
        """What the new job's note says of the job that it retries."""
        return RetryOf(self.job.hex(), self.units) if self.chained else None


@dataclass(frozen=True)
class StoredUnits:
    """Retried units whose model and inputs are still in the packs."""

    retried: Retried
    tables: tuple[UnitTable, ...]

    @classmethod
    def pinned(cls, retried: Retried, packs: FilePacks, holder: bytes) -> StoredUnits | None:
        """Pin what a retry needs for ``holder``; return ``None`` if a part is gone. Blocks."""
        tables, needed = [], {retried.manifest.model}
        for manifest, items in retried.sources:
            if not packs.pin_present(holder, [manifest.table]):
                return None
            tables.append(table := decode_table(packs.read(manifest.table)))
            units = set(map(options_of(table).unit_of, items))
            needed.update(table.packs[table.units[unit].pack] for unit in units)
            needed.update(blob.cid for blob in options_of(table).weights)
        present = packs.pin_present(holder, sorted(needed)) == needed
        return cls(retried, tuple(tables)) if present else None

    def read(self, packs: Packs, secret_of: SecretOf) -> Generator[tuple[str, bytes]]:
        """Yield each unit's name and input, decrypted if the job is encrypted. Blocks."""
        for (manifest, names), table in zip(self.retried.sources, self.tables, strict=True):
            lock = own_cipher(type(table), manifest.salt, secret_of)
            options, held, inputs = options_of(table), -1, []
            for item, name in names.items():
                if (unit := options.unit_of(item)) != held:
                    held, inputs = unit, stored_items(packs, table, unit, options.batch > 0, lock)
                yield name, inputs[item - options.items_of(unit).start]
