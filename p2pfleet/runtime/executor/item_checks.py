"""Execute single items of an own job's batch, and compare them with a stored output of it."""

from __future__ import annotations

import logging
from collections.abc import Sequence

import trio

from p2pfleet.core.effects import CheckItems
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.events import Event, ItemsChecked
from p2pfleet.core.model.ids import cid_from_sha256
from p2pfleet.core.wire.batches import Item, decode_batch, decode_inputs, encode_batch
from p2pfleet.ports.bulk import BlobNotFound, Packs
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.runtime.executor.comparison import worst
from p2pfleet.runtime.executor.outputs import Outputs
from p2pfleet.runtime.executor.pipeline import JobPipeline

log = logging.getLogger(__name__)

AGREES = ("same", "near")
ON_EVERY_MACHINE = ("model:", "input:", "output:")
"""Failures that do not depend on the machine. After any other, a volunteer may have a result."""


def unable(effect: CheckItems) -> ItemsChecked:
    """Return the answer to a check that could not be carried out."""
    return ItemsChecked(effect.job, effect.unit, effect.digest, "unable")


async def check_items(
    effect: CheckItems, pipeline: JobPipeline | None, packs: Packs, outputs: Outputs
) -> list[Event]:
    """Return the answer to ``effect``. No model is loaded unless an item has to be executed."""
    if pipeline is None:
        return [unable(effect)]
    check = _Check(effect, pipeline, packs, outputs)
    return [
        ItemsChecked(effect.job, effect.unit, effect.digest, await check.verdict(), check.failed)
    ]


class _Check:
    def __init__(
        self, effect: CheckItems, pipeline: JobPipeline, packs: Packs, outputs: Outputs
    ) -> None:
        self.failed: tuple[int, ...] | None = None
        self._effect = effect
        self._pipeline = pipeline
        self._packs = packs
        self._outputs = outputs
        self._count = len(pipeline.options.items_of(effect.unit))
        self._lock = None if pipeline.locks is None else pipeline.locks.here(effect.unit)

    async def verdict(self) -> str:
        effect = self._effect
        try:
            claimed = await trio.to_thread.run_sync(self._claimed)
        except Malformed:
            return "different"
        except (KeyError, P2pfleetError):
            return "lost"
        failed = self.failed = tuple([n for n, item in enumerate(claimed) if isinstance(item, str)])
        # In groups of doubling size, so that a false failure costs about one execution.
        groups = [failed[2**n - 1 : 2 ** (n + 1) - 1] for n in range(self._count.bit_length())]
        groups = [group for group in (*(groups if effect.failures else ()), effect.items) if group]
        found = "same"
        try:
            bundles = await self._inputs() if groups else []
            for group in groups:
                more = await self._compare([bundles[n] for n in group], [claimed[n] for n in group])
                found = worst(found, more) if more in AGREES else more
                if found not in AGREES:
                    break
        except (ExecutionFault, BlobNotFound, P2pfleetError, Malformed, KeyError) as error:
            log.info("items of unit %d of job %s: %s", effect.unit, effect.job.hex()[:8], error)
            return "unable"
        return found

    def _claimed(self) -> list[Item]:
        output = self._packs.read(cid_from_sha256(self._effect.digest))
        if self._lock is not None:
            output = self._lock.open("output", output)
        return decode_batch(output, self._count)

    async def _inputs(self) -> list[bytes]:
        batch = await self._pipeline.input_of(self._effect.unit, self._effect.sources)
        return decode_inputs(batch, self._count)

    async def _compare(self, bundles: Sequence[bytes], claimed: Sequence[Item]) -> str:
        manifest = self._pipeline.manifest
        own = await self._pipeline.run_items(self._effect.unit, bundles)
        pairs = [
            (theirs, mine)
            for theirs, mine in zip(claimed, own, strict=True)
            if isinstance(mine, bytes)
            or isinstance(theirs, str)
            or mine.startswith(ON_EVERY_MACHINE)
        ]
        found = "same"
        if pairs:
            theirs, mine = (encode_batch(side) for side in zip(*pairs, strict=True))
            found = await trio.to_thread.run_sync(
                self._outputs.verdict, theirs, mine, manifest.comparison, manifest.model, True
            )
        return "unable" if found in AGREES and len(pairs) < len(own) else found
