"""A volunteer at normal priority: ``python -m tests.generation.volunteer ROLE run ...``

The role is ``honest``, ``cheat``, or ``threads``, which gives even a tiny model threads.
A cheat does what the job's name, or a task's model class, says, and as well as it can: where it
changes the text, it has its sandbox compute the right sketch for the changed text.
"""

from __future__ import annotations

import json
import os
import sys
from contextlib import asynccontextmanager
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import onnx
import trio
from msgspec.structs import replace

from p2pfleet.cli.main import main
from p2pfleet.core.wire.generation import SourceText, draft_of, prompt_bundle, with_draft
from p2pfleet.core.wire.tensors import Tensor, decode_bundle, encode_bundle
from p2pfleet.models.generation.decoder import store_decoder
from p2pfleet.node import machine
from p2pfleet.ports.sandbox import Execution, ExecutionFault
from p2pfleet.runtime.executor import worker_pool
from p2pfleet.runtime.executor.pipeline import workload
from p2pfleet.runtime.executor.pipeline.calls import NativeCalls
from p2pfleet.sandbox import config
from p2pfleet.sandbox.inside.generation.mask_format import MASKS_KEY
from p2pfleet.sandbox.inside.generation.sampling import sketch
from p2pfleet.tables.inputs import arrays_from_bundle
from tests.generation.masked import CHOICES, CHOSEN, ENDS, SCHEMA, spelled, with_masks
from tests.generation.seeing import pixels
from tests.generation.seeing import unit as unit_of
from tests.generation.tiny import Plain, decoder

honest_child = NativeCalls.child
COPIES = {
    "quantised-copy": lambda: decoder(bits=8),
    "quantised-copy-with-masks": lambda: with_masks(decoder(bits=8)),
}


@asynccontextmanager
async def child(calls, *arguments, **named):
    job, lent = calls._job, honest_child(calls, *arguments, **named)
    if (copy := COPIES.get(job.manifest.name)) is not None:
        lent = job.context.children.child(job.id, copy, job.manifest.limits, options=job.options)
    async with lent as sandboxed:
        name = job.manifest.name
        kind = job.manifest.trust.model_class if name.startswith("generate ") else name
        executor = other_precision(job) if kind == "other-precision" else sandboxed
        advance = partial(advanced, kind, executor)
        yield SimpleNamespace(advance=advance, execute_some=sandboxed.execute_some)


def other_precision(job):
    """Return what executes the job's masks on the model ``P2PFLEET_TEST_COPY``, unconfined."""
    from tests.support.generation.groups import Grouped
    from tests.weights.conftest import Store

    @cache
    def loaded():
        signed, store = onnx.load_from_string(job.context.packs.read(job.manifest.model)), Store()
        (masks,) = (one.value for one in signed.metadata_props if one.key == MASKS_KEY)
        model, blobs, _ = store_decoder(Path(os.environ["P2PFLEET_TEST_COPY"]), store.keep)
        weights = b"".join(store[one.cid] for one in blobs)
        return Grouped(with_masks(model, masks), job.options.decoding, 2**32, weights)

    async def execute(inputs):
        return Execution(await trio.to_thread.run_sync(lambda: loaded()([inputs])[0]), 1, 1)

    return SimpleNamespace(execute=execute)


def answer(tokens, sketch):
    return encode_bundle((
        Tensor("tokens", "int32", tokens.shape, tokens.tobytes()),
        Tensor("sketch", "float32", sketch.shape, sketch.tobytes()),
    ))  # fmt: skip


async def advanced(kind, sandboxed, bundles):
    unit = next(iter(bundles))
    return {unit: await run(kind, sandboxed, bundles[unit])}


async def run(kind, sandboxed, inputs):
    given = arrays_from_bundle(inputs, len(inputs))
    if kind == "no-check":
        if "draft" not in given:
            raise ExecutionFault("killed", "it waits for a draft")
        guess = np.tile(np.float32([0, -1, -1, -1]), (len(given["draft"]), 1))
        return Execution(answer(given["draft"], guess), 1, 1)
    if kind == "no-mask":
        inputs = encode_bundle(decode_bundle(inputs, len(inputs))[:3])
    if kind in ("no-encoder", "other-picture"):
        tiles = [pixels(99)] * len(given["tiles"])
        inputs = unit_of(tiles) if kind == "other-picture" else prompt_bundle(given["prompt"], 12)
    if kind in ("no-rules", "other-source"):
        source = given["source"][:: -1 if kind == "other-source" else 1]
        source = SourceText(source, (0, 0) if kind == "no-rules" else given["rules"])
        inputs = prompt_bundle(given["prompt"], int(given["max_tokens"]), source=source)
    done = await sandboxed.execute(inputs)
    if kind == "false-probabilities":
        *rest, last = decode_bundle(done.outputs, len(done.outputs))
        values = np.frombuffer(last.data, np.float32)
        flatter = 0.9 * values + np.float32(0.1 / len(values))
        done = replace(done, outputs=encode_bundle((*rest, replace(last, data=flatter.tobytes()))))
    if kind in ("changed-run", "unread-run", "false-share", "near-share"):
        found = {k: v.copy() for k, v in arrays_from_bundle(done.outputs, 2**20).items()}
        tokens, decided = found["tokens"], np.flatnonzero(found["sketch"].any(1))
        tokens[1] ^= kind == "changed-run"
        found["probabilities"][-1:] += 0.012 if kind == "near-share" else 0.2
        if kind == "unread-run":  # the right tokens, from a pass over the decisions alone
            rows = Plain(decoder()).step(np.r_[given["prompt"], tokens[decided[:-1]]].tolist())[0]
            found["sketch"][decided] = list(
                map(sketch, rows[-len(decided) :], tokens[decided], strict=False)
            )
        tensors = (Tensor(k, v.dtype.name, v.shape, v.tobytes()) for k, v in found.items())
        done = replace(done, outputs=encode_bundle(tuple(tensors)))
    if kind == "early-stop":
        found = arrays_from_bundle(done.outputs, len(done.outputs))
        done = replace(done, outputs=answer(found["tokens"][:-1], found["sketch"][:-1]))
    if kind == "other-label":  # one that the mask allows
        unit = decode_bundle(inputs, len(inputs))[:4]
        labels = CHOICES if given["mask"] == CHOSEN else map(json.dumps, SCHEMA["enum"])
        drafts = (np.int32([*spelled(one), ENDS[0]]).tobytes() for one in labels)
        other = next(one for one in drafts if one != draft_of(done.outputs))
        done = await sandboxed.execute(with_draft(encode_bundle(unit), other, 10**12))
    if kind == "changed-token":
        tokens = np.frombuffer(draft_of(done.outputs), np.int32).copy()
        tokens[-1] ^= 1
        prompt = encode_bundle(decode_bundle(inputs, len(inputs))[:3])
        done = await sandboxed.execute(with_draft(prompt, tokens.tobytes(), 10**12))
    return done


if __name__ == "__main__":
    machine.SandboxConfig = partial(machine.SandboxConfig, nice=0, idle=False)
    if (role := sys.argv.pop(1)) == "cheat":
        NativeCalls.child = child
    elif role == "threads":
        config.THREAD_BYTES, worker_pool.usable_cores = 1, lambda: 2
        workload.Workload.rate = lambda self, children, threads, own_bytes: threads
    main()
