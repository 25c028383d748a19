"""Cut a workload into jobs with the product's default terms, and into blobs of the real sizes."""

import hashlib
import math
from bisect import bisect_left
from dataclasses import dataclass
from functools import cached_property

from p2pfleet.core.events import KnownPacks
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import Digest
from p2pfleet.core.model.job import MAX_PACKS, MAX_WEIGHT_BLOB_BYTES, RunOptions, WeightBlob
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.core.rules import shards, terms
from p2pfleet.core.state.job import neighbours
from p2pfleet.sim.home.setting import Setting, Workload
from p2pfleet.sim.home.transfers import Blob
from p2pfleet.sim.outputs import ANSWER_TOKENS

# A test compares these with the packer's and the executor's, which the simulator cannot import.
PACK_BYTES = 32 * 2**20
PACK_MEMBERS = 4_096
SMALL_PACK_BYTES = 2**20

GRAPH_BYTES, ONE_FILE_BYTES = 200_000, 512 * 2**20
TABLE_BYTES_A_UNIT = 48


def part_rows(workload: Workload, number: int, left: int, most_items: int = 0) -> int:
    """Return the rows of the part ``number`` of a task, of which ``left`` are not published."""

    def is_full(rows: int) -> bool:
        first, size = workload.first_part_rows, rows * workload.input_bytes
        items = rows // workload.item_rows
        return first is not None and terms.part_is_full(
            number, rows / first, size, items, most_items
        )

    full, first = bisect_left(range(left), True, key=is_full), workload.first_part_rows
    if first is None or workload.check_share is None:
        return full
    early = max(terms.LAST_PART_SIZE * first, left - terms.LAST_PART_SIZE * first)
    return (
        min(full, early) if terms.leaves_last_part(early / first, (left - early) / first) else full
    )


def _digest(*parts: object) -> Digest:
    return Digest(hashlib.sha256(repr(parts).encode()).digest())


@dataclass(frozen=True)
class HomeJob:
    """One job of ``rows`` rows. Of the volunteers ``seen``, the connected have these ``checks``.

    For ``task_rows`` and ``ending_cores``, see ``terms.Load.of_prompts``.
    """

    workload: Workload
    setting: Setting
    rows: int
    seen: int
    salt: bytes
    checks: tuple[int, ...] = ()
    task_rows: int = 0
    ending_cores: float = 0.0

    @cached_property
    def items(self) -> int:
        """The calls of the model."""
        return -(-self.rows // self.workload.item_rows)

    @cached_property
    def batch(self) -> int:
        """The items of a unit."""
        costs, setting = self.workload, self.setting
        size, output = (costs.item_rows * one for one in (costs.input_bytes, costs.output_bytes))
        load = terms.Load(self.items, self.items * size, size, output, self._item_us, True)
        if costs.check_share is not None:
            load = load._replace(fixed_outputs=False)
            load = load.of_prompts(ANSWER_TOKENS, self.task_rows, self.ending_cores)
        wanted = setting.batch or terms.batch_for(load, setting.stop, len(self.checks), self.checks)
        if costs.check_share is not None and not setting.batch and wanted < terms.LEAST_PROMPTS:
            return 1
        return min(wanted, self.items, terms.batch_that_fits(load))

    @property
    def _item_us(self) -> int:
        return self.workload.item_rows * (self.workload.trial_us or self.workload.row_us)

    @property
    def unit_ms(self) -> int:
        """The trial's time for a full unit on one of the publisher's cores."""
        return self.batch * self._item_us // 1000

    @cached_property
    def units(self) -> int:
        """The units in the manifest."""
        return -(-self.items // self.batch)

    @cached_property
    def plan(self) -> neighbours.Plan:
        """The shards, and who is to take part."""
        setting, size = self.setting, self.rows * self.workload.input_bytes
        crowd = max(1, self.seen)
        if setting.shards:
            return neighbours.Plan(min(setting.shards, self.units), crowd)
        slots = [setting.slots] * len(self.checks)
        supply = neighbours.Supply(crowd, slots, setting.computing_cores, setting.up_mbit)
        replicas = setting.quorum if isinstance(setting.quorum, int) else terms.QUORUM
        return neighbours.plan(supply, self.units, self.unit_ms, replicas, size)

    @property
    def shards(self) -> int:
        """The shards in the manifest."""
        return self.plan.shards

    @cached_property
    def options(self) -> RunOptions:
        """The run options in the unit table."""
        batched = (self.batch, self.items) if self.batch > 1 else (0, 0)
        decoding = None if self.workload.check_share is None else Decoding(ANSWER_TOKENS)
        weights = tuple(WeightBlob(blob.digest, blob.length) for blob in self.weights)
        return RunOptions(*batched, decoding=decoding, weights=weights)

    @cached_property
    def layout(self) -> RowLayout:
        """The rows of each item."""
        whole, rest = divmod(self.rows, self.workload.item_rows)
        counts = (self.workload.item_rows,) * whole + ((rest,) if rest else ())
        return RowLayout(counts, counts, step=1, task=True)

    def rows_of(self, unit: int) -> int:
        """Return how many rows a unit has."""
        full = self.batch * self.workload.item_rows
        return min(full, self.rows - unit * full)

    # ---- blobs -------------------------------------------------------------------------------

    @cached_property
    def graph(self) -> Blob:
        """The model, without the weights if it is a decoder or large."""
        length = self.workload.model_bytes
        if self.workload.check_share is not None or length > ONE_FILE_BYTES:
            length = min(GRAPH_BYTES, length)
        return self._model_blob(_digest("graph"), length)

    @cached_property
    def weights(self) -> list[Blob]:
        """The rest of the model."""
        total = self.workload.model_bytes - self.graph.length
        lengths = (
            min(MAX_WEIGHT_BLOB_BYTES, total - at) for at in range(0, total, MAX_WEIGHT_BLOB_BYTES)
        )
        return [self._model_blob(_digest("weights", n), one) for n, one in enumerate(lengths)]

    def _model_blob(self, digest: Digest, length: int) -> Blob:
        return Blob(digest, "model", length, math.ceil(length * self.workload.model_share))

    @cached_property
    def table(self) -> Blob:
        """The unit table."""
        length = TABLE_BYTES_A_UNIT * self.units
        return Blob(_digest("table", self.salt), "table", length, length)

    @cached_property
    def packs(self) -> dict[Digest, tuple[tuple[int, ...], list[int]]]:
        """The shards and the units of each pack."""
        size = self.workload.input_bytes
        smallest = max(SMALL_PACK_BYTES, 2 * self.rows * size // MAX_PACKS)
        packs: list[tuple[dict[int, bool], list[int]]] = []
        filled = PACK_BYTES
        for shard in range(self.shards):
            for unit in shards.units_of(self.salt, self.units, self.shards, shard):
                length = self.rows_of(unit) * size
                if filled + length > PACK_BYTES or len(packs[-1][1]) == PACK_MEMBERS:
                    packs.append(({}, []))
                    filled = 0
                packs[-1][0][shard] = True
                packs[-1][1].append(unit)
                filled += length
            filled = PACK_BYTES if filled >= smallest else filled
        return {_digest("pack", self.salt, units[0]): (tuple(of), units) for of, units in packs}

    @cached_property
    def blobs(self) -> dict[Digest, Blob]:
        """What custodians keep: the model, the table and the packs."""
        packs = (
            self._inputs(digest, sum(map(self.rows_of, units)))
            for digest, (_, units) in self.packs.items()
        )
        return {blob.digest: blob for blob in (self.table, self.graph, *self.weights, *packs)}

    @cached_property
    def known_packs(self) -> KnownPacks:
        """The packs and the weights, as the core learns them from the unit table."""
        everywhere = tuple(range(self.shards))
        of = {blob.digest: everywhere for blob in self.weights}
        of |= {digest: concerned for digest, (concerned, _) in self.packs.items()}
        return tuple((digest, self.blobs[digest].length, of[digest]) for digest in sorted(of))

    @cached_property
    def _pack_of(self) -> dict[int, Digest]:
        return {unit: digest for digest, (_, units) in self.packs.items() for unit in units}

    def input_of(self, unit: int) -> Blob:
        """Return what a volunteer fetches to execute a unit: its range of a pack."""
        pack = self.blobs[self._pack_of[unit]]
        return self._inputs(_digest("input", self.salt, unit), self.rows_of(unit), pack.digest)

    def output(self, digest: Digest, length: int) -> Blob:
        """Return the output that has this digest and length."""
        costs = self.workload
        return Blob(digest, "outputs", length, length * costs.received_bytes // costs.output_bytes)

    def _inputs(self, digest: Digest, rows: int, pack: Digest | None = None) -> Blob:
        costs = self.workload
        return Blob(digest, "inputs", rows * costs.input_bytes, rows * costs.sent_bytes, pack)
