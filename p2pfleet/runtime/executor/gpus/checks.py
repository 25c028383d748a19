"""Compare a sample of the results of a tab or a GPU with native executions.

Those results carry this node's key, so a wrong one counts against it. The first ones wait for their
checks. Later ones do not, since a GPU computes dozens of units in the time of one check.
"""

import math
import secrets
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Final

import trio

from p2pfleet.core.wire.batches import Item, decode_batch, decode_inputs
from p2pfleet.core.wire.generation import draft_of
from p2pfleet.ports.sandbox import Execution, ExecutionFault
from p2pfleet.ports.tabs import Unsuited
from p2pfleet.runtime.executor.comparison import same_but_for_ties
from p2pfleet.runtime.executor.drafts import PUBLISHER_GAPS
from p2pfleet.runtime.executor.gpu_slots import CheckRecord
from p2pfleet.runtime.executor.pipeline.calls import NativeCalls
from p2pfleet.runtime.executor.pipeline.job import OpenedJob

CHECK_EVERY: Final = 64
AWAITED_CHECKS: Final = 3
REST_TIMES: Final = 9
"""A check that may be put off follows the last one after so many times its duration. A fast GPU
would otherwise keep a core checking, which its publisher may need for the audits."""
DIFFERS: Final = "its result differs from that of this machine's processor"


class SpotChecks:
    """The checks of one job.

    Args:
        postpones: Put a check off while another runs or rests, instead of making the caller wait.
            That suits a caller whose products have checksums.
    """

    def __init__(self, job: OpenedJob, native: NativeCalls, postpones: bool = False) -> None:
        self._job, self._native, self._postpones = job, native, postpones
        self._slots = trio.Semaphore(native.slots)

    async def sample(
        self,
        record: CheckRecord,
        inputs: Mapping[int, bytes],
        done: Mapping[int, Execution],
        on_wrong: Callable[[str], None] | None,
    ) -> None:
        """Count a call, and check one of its units if it is among the first or every 64th.

        A later check reports a difference to ``on_wrong``. Without that, every check is awaited.
        Raises as :func:`spot_check`.
        """
        record.due |= record.calls.bit_count() <= 1 or record.calls % CHECK_EVERY == 0
        if record.due and self._native.slots:
            unit = secrets.choice(list(done))
            check = partial(
                spot_check, self._job, self._native, unit, inputs[unit], done[unit].outputs
            )
            if record.calls < AWAITED_CHECKS or on_wrong is None:
                await check()
                record.due = False
            elif not self._postpones or trio.current_time() >= record.rests_until:
                await self._slots.acquire()
                record.rests_until = math.inf
                self._job.start(partial(self._meanwhile, check, record, on_wrong))
                record.due = False
        record.calls += 1

    async def _meanwhile(
        self,
        check: Callable[[], Awaitable[None]],
        record: CheckRecord,
        on_wrong: Callable[[str], None],
    ) -> None:
        began = trio.current_time()
        try:
            await check()
        except Unsuited as why:
            on_wrong(str(why))
        except ExecutionFault:  # it has shown nothing, so the next results wait for theirs
            record.calls = 0
        finally:
            self._slots.release()
            record.rests_until = began + (1 + REST_TIMES) * (trio.current_time() - began)


async def spot_check(
    job: OpenedJob, native: NativeCalls, unit: int, inputs: bytes, outputs: bytes
) -> None:
    """Check a random item of a unit. An answer is checked in one pass, as its publisher would.

    Raises:
        Unsuited: The results differ.
        ExecutionFault: The item fails natively.
    """
    inputs = await job.decrypted(unit, inputs)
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
        raise Unsuited(DIFFERS)
