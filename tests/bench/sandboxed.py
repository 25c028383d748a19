"""Answer prompts in one sandbox, without a network.

    python -m tests.bench.sandboxed FOLDER TOGETHER --wait < format_and_prompts.json

The command is a contestant of ``labelling.py``, with the output and the ``--wait`` of
``generators.py``. It uses the package in the current folder, which may be that of release 0.5.0.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import psutil
import trio

import p2pfleet
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import Cid, cid_of
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.core.wire.generation import prompt_bundle, with_draft
from p2pfleet.runtime.executor import drafts
from tests.bench.generators import Answers, Work, wait_for_start

if p2pfleet.__version__.startswith("0.5."):
    from p2pfleet.adapters.inputs import arrays_from_bundle
    from p2pfleet.adapters.inputs.bundle_file import read_bundles
    from p2pfleet.adapters.sandbox import open_sandbox
    from p2pfleet.adapters.sandbox.config import SandboxConfig
    from p2pfleet.jobs.submit.generation import trial
    from p2pfleet.jobs.submit.generation.decoder import store_decoder
    from p2pfleet.jobs.submit.generation.packing import with_masks
    from p2pfleet.jobs.tasks.builder import PreparedTask
    from p2pfleet.jobs.tasks.generate import Generate

    from p2pfleet.jobs.tasks import prepare_task
else:
    from p2pfleet.models.generation.decoder import store_decoder
    from p2pfleet.models.generation.packing import with_masks
    from p2pfleet.publishing.node.submit.generation import trial
    from p2pfleet.sandbox import open_sandbox
    from p2pfleet.sandbox.config import SandboxConfig
    from p2pfleet.tables.inputs import arrays_from_bundle
    from p2pfleet.tables.inputs.bundle_file import read_bundles
    from p2pfleet.tasks.builder import PreparedTask
    from p2pfleet.tasks.generate import Generate
    from p2pfleet.tasks.task import prepare_task

MOST_TOKENS = 112


def work_of(task: PreparedTask) -> Work:
    units = [arrays_from_bundle(one, len(one)) for _, one in read_bundles(task.inputs)]
    limits = [min(int(unit["max_tokens"]), task.decoding.max_tokens) for unit in units]
    return Work([unit["prompt"].tolist() for unit in units], limits, list(task.decoding.end_tokens))


async def in_sandbox(
    folder: Path,
    work: Work,
    together: int,
    bundles: Sequence[bytes] = (),
    masks: str = "",
) -> dict[str, Any]:
    """Return the answers and their CPU seconds, with the model as a publisher prepares it.

    ``bundles`` are the units' inputs, if they name ``masks``. In the result, ``s`` is what the
    sandbox charges to the units, and ``whole_s`` is what all processes use after loading.
    """
    stored: dict[Cid, bytes] = {}

    def keep(data: bytes) -> Cid:
        stored[cid := cid_of(data)] = data
        return cid

    model, weights, _ = store_decoder(folder / "model.onnx", keep)
    model = with_masks(model, masks) if masks else model
    limits = Limits(2**31 + 2 * sum(blob.length for blob in weights), 600_000, 2**26)
    options = RunOptions(decoding=Decoding(MOST_TOKENS, tuple(work.ends)), weights=weights)
    waiting = {n: prompt_bundle(prompt, work.limits[n], n) for n, prompt in enumerate(work.prompts)}
    waiting |= dict(enumerate(bundles))
    answers: Answers = [[] for _ in waiting]
    spent_us = 0
    # At the rivals' priority, so that a busy machine cannot starve it.
    config = SandboxConfig(idle=False, nice=0, weights_on_top=True)
    async with open_sandbox(config, stored.__getitem__) as sandbox:
        child = await sandbox.load(model, limits, options)
        stored.clear()
        wait_for_start()
        before_s = _whole_s()
        while waiting:
            ended = await child.advance(dict(islice(waiting.items(), together)))
            for number, execution in ended.items():
                assert execution is not None, f"prompt {number} was set aside"
                outputs = arrays_from_bundle(execution.outputs, len(execution.outputs))
                answers[number] = outputs["tokens"].tolist()
                spent_us += execution.cpu_us
                del waiting[number]
        return {"answers": answers, "s": spent_us / 1e6, "whole_s": _whole_s() - before_s}


def _whole_s() -> float:
    children = psutil.Process().children(recursive=True)
    return time.process_time() + sum(sum(child.cpu_times()[:2]) for child in children)


def under_schema(
    folder: Path, schema: dict[str, Any] | list[str], prompts: list[str], hint: bool = True
) -> tuple[Work, list[bytes], str]:
    """Return the work, the units' inputs and the masks that the task ``generate`` prepares.

    A list in place of the ``schema`` has the choices.
    """
    form = {"choices" if isinstance(schema, list) else "schema": schema}
    options = Generate(**form, hint=hint, think=False, max_tokens=MOST_TOKENS)
    with TemporaryDirectory(prefix="p2pfleet-bench-") as scratch:
        task = prepare_task(options, folder, prompts, Path(scratch))
        bundles = [one for _, one in read_bundles(task.inputs)]
        return work_of(task), bundles, task.masks.read_text("ascii")


def as_sent(bundle: bytes) -> bytes:
    """Return a unit's input as a node passes it to its sandbox, under the default terms."""
    if not hasattr(trial, "PRUNED_TOLERANCE"):  # release 0.5.0
        return bundle
    return with_draft(bundle, b"", 0, drafts.skippable_under(trial.PRUNED_TOLERANCE))


def main(folder: Path, together: int) -> None:
    assert Path(p2pfleet.__file__).parents[1].samefile("."), p2pfleet.__file__
    work, bundles, masks = under_schema(folder, *json.loads(input()))
    run = trio.run(in_sandbox, folder, work, together, [*map(as_sent, bundles)], masks)
    print(json.dumps({"answers": run["answers"], "s": run["whole_s"]}))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
