"""Judge a generated answer whose tokens differ from the publisher's: after a tie both are right."""

from __future__ import annotations

import logging

import trio

from p2pfleet.core.effects import Compare
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.wire.generation import draft_of, with_draft
from p2pfleet.ports.bulk import BlobNotFound, Bulk, Packs
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.runtime.executor.batcher import fetch_into_memory
from p2pfleet.runtime.executor.comparison import verdict
from p2pfleet.runtime.executor.outputs import TIMEOUT_S, UNAVAILABLE
from p2pfleet.runtime.executor.pipeline import JobPipeline

log = logging.getLogger(__name__)


async def judge_tie(effect: Compare, pipeline: JobPipeline, packs: Packs, bulk: Bulk) -> str:
    """Return the final verdict on a candidate that compared as different.

    If the other side is an answer that the publisher computed itself, the candidate gets a pass of
    its own and is compared with the result. In any other case it stays different.
    """
    drafts, ref = pipeline.drafts, effect.candidate
    own = None if drafts is None else drafts.executed(effect.own)
    if drafts is None or own is None:
        return "different"
    cipher = None if pipeline.ciphers is None else pipeline.ciphers.here(effect.unit)
    try:
        with trio.fail_after(TIMEOUT_S):
            if await trio.to_thread.run_sync(packs.has, ref.cid):
                candidate = await trio.to_thread.run_sync(packs.read, ref.cid)
            else:
                candidate = await fetch_into_memory(bulk, ref, effect.sources)
    except (BlobNotFound, P2pfleetError, KeyError, trio.TooSlowError):
        return UNAVAILABLE
    try:
        candidate = candidate if cipher is None else cipher.open("output", candidate)
        tokens = draft_of(candidate)
        if tokens in (b"", own):
            return "different"
        inputs = await pipeline.input_of(effect.unit, effect.sources)
        async with pipeline.child() as child:
            checked = await child.execute(with_draft(inputs, tokens, drafts.gap_ppm))
    except (ExecutionFault, Malformed, BlobNotFound, P2pfleetError, KeyError) as error:
        log.info("output %s got no pass of its own: %s", ref.sha256.hex()[:16], error)
        return "different"
    return verdict(candidate, checked.outputs, pipeline.manifest.comparison)
