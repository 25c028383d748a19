"""Compare one item of a tab's output with a native execution."""

from __future__ import annotations

import secrets

import trio

from p2pfleet.core.wire.batches import Item, decode_batch, decode_inputs
from p2pfleet.core.wire.generation import draft_of
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.ports.tabs import Unsuited
from p2pfleet.runtime.executor.comparison import same_but_for_ties
from p2pfleet.runtime.executor.drafts import PUBLISHER_GAPS
from p2pfleet.runtime.executor.pipeline.calls import NativeCalls
from p2pfleet.runtime.executor.pipeline.job import OpenedJob


async def spot_check(
    job: OpenedJob, native: NativeCalls, unit: int, inputs: bytes, outputs: bytes
) -> None:
    """Check a random item of a unit. An answer is checked in one pass, as its publisher would.

    Raises:
        Unsuited: The results differ.
        ExecutionFault: The item fails natively.
    """
    pairs: list[tuple[bytes, Item]] = [(inputs, outputs)]
    if job.options.batch:
        bundles = decode_inputs(inputs, len(job.options.items_of(unit)))
        pairs = list(zip(bundles, decode_batch(outputs), strict=True))
    bundle, theirs = secrets.choice(pairs)
    if job.drafts is not None:
        bundle = job.drafts.prompt(bundle, draft_of(theirs), PUBLISHER_GAPS)
    (ours,) = await native.run_items(unit, [bundle])
    if isinstance(ours, str) or isinstance(theirs, str):
        raise ExecutionFault("unsuited", "it computed an item that fails on this machine")
    if not await trio.to_thread.run_sync(same_but_for_ties, theirs, ours, job.manifest.comparison):
        raise Unsuited("the tab's result differs from this machine's")
