"""Find where the user's rows are in a job's items, and whether a row can be audited alone."""

import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from math import gcd
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import trio
from msgspec.structs import replace

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.amounts import TIMED
from p2pfleet.core.model.job import Comparison
from p2pfleet.core.model.rows import NO_ROWS, RowLayout, Shape
from p2pfleet.core.wire.tensors import decode_bundle
from p2pfleet.ports.sandbox import Execution, ExecutionFault, ModelSignature
from p2pfleet.runtime.executor.comparison import same_answer
from p2pfleet.runtime.executor.rows import cut_rows
from p2pfleet.tables.inputs.row_index import IndexedRows, read_row_index


class Ran(NamedTuple):
    """An item that the trial has executed, with its input and output bundles."""

    item: int
    inputs: bytes
    outputs: bytes


def indexed_rows(index: Path | None, items: int) -> RowLayout:
    """Return what a row index says of the rows in each item; ``NO_ROWS`` without one. Blocks."""
    if index is None or not index.exists():
        return NO_ROWS
    counts = np.zeros(items, np.int64)
    task: Mapping[str, Any] | None = None
    samples, heard = [0] * items, (-1, 0)
    for batch in read_row_index(index):
        sent = batch.units.drop_null().to_numpy()
        np.add.at(counts, sent[sent < items], 1)
        task = batch.task
        if task and task.get("amounts") in TIMED:
            heard = _add_windows(batch, samples, heard)
    about = task or {}
    kind, vocabulary = about.get("amounts", ""), about.get("vocabulary", 0)
    sound_ms = tuple(1000 * one // about["rate"] for one in samples) if kind in TIMED else ()
    return RowLayout(
        tuple(counts.tolist()), task=task is not None, vocabulary=vocabulary, kind=kind,
        sound_ms=sound_ms, ragged=bool(about.get("ragged")),
    )  # fmt: skip


def _add_windows(rows: IndexedRows, samples: list[int], heard: tuple[int, int]) -> tuple[int, int]:
    """Add each window's samples to its item, without those that the window before it covers.

    ``heard`` is that window's recording and end, which is also returned for the next rows.
    """
    for item, data in zip(rows.units.to_pylist(), rows.data.to_pylist(), strict=True):
        recording, _, start, end, _ = json.loads(data)  # a ``WindowSpan``
        if end is not None:
            start = max(start, heard[1]) if recording == heard[0] else start
            if item is not None and item < len(samples):
                samples[item] += max(0, end - start)
            heard = recording, max(start, end)
    return heard


def row_inputs(signature: ModelSignature, axis: int) -> tuple[str, ...]:
    """Return the inputs whose ``axis`` is free."""
    return tuple(one.name for one in signature.inputs if one.shape[axis : axis + 1] == (None,))


def with_shapes(
    layout: RowLayout, signature: ModelSignature, axis: int, lengths: Sequence[int], ran: list[Ran]
) -> RowLayout:
    """Add the outputs that have one entry for each row in all items that ``ran``.

    A table's rows are not counted if there is none: the user then gets one result for each item.

    Args:
        layout: What :func:`indexed_rows` returned.
        signature: That of the model.
        axis: The axis of the rows.
        lengths: The length of that axis in each item's input.
        ran: The trial's executions.
    """
    shapes = [
        {one.name: one.shape for one in decode_bundle(each.outputs, len(each.outputs))}
        for each in ran
    ]
    entries = 1  # input entries per row; above 1 only in tasks
    if layout.task:
        height = next(iter(shapes[0].values()), ())[axis : axis + 1] or (0,)
        entries = max(1, lengths[ran[0].item] // max(1, height[0]))
    lengths = tuple(length // entries for length in lengths)
    outputs: list[tuple[str, Shape]] = []
    for name, shape in shapes[0].items():
        pairs = zip(ran, shapes, strict=True)
        if all(found[name][axis : axis + 1] == (lengths[each.item],) for each, found in pairs):
            is_fixed = layout.task and not layout.ragged
            fixed = [size if is_fixed and at != axis else None for at, size in enumerate(shape)]
            outputs.append((name, tuple(fixed)))
    if not outputs:
        return layout if layout.task and all(layout.counts) else NO_ROWS
    # The items of array files may be mixed with those of tables.
    counts = tuple(max(1, c or n) for c, n in zip(layout.counts, lengths, strict=False))
    inputs = row_inputs(signature, axis)
    if not (counts or inputs):  # the model declares these shapes
        return NO_ROWS
    return replace(
        layout, counts=counts, lengths=lengths, axis=axis, inputs=inputs, outputs=tuple(outputs)
    )


async def smallest_step(
    layout: RowLayout,
    ran: Ran,
    run: Callable[[bytes], Awaitable[Execution]],
    comparison: Comparison,
) -> int:
    """Return ``RowLayout.step``, judging by the first and the last row of an item.

    A model that was exported with a fixed batch size takes only multiples of it. If the test misses
    a dependence between rows, audits cost more, but blame nobody (``item_checks``).
    """
    length, count = layout.lengths[ran.item], layout.counts[ran.item]
    outputs = decode_bundle(ran.outputs, len(ran.outputs))
    if not layout.inputs or len(outputs) > len(layout.outputs):
        return 0
    steps = {gcd(*set(layout.lengths))} | ({1} if layout.counts == layout.lengths else set())
    for step in sorted(step for step in steps if 0 < step < length):
        try:
            for row in (0, count - 1):
                inputs, part = await trio.to_thread.run_sync(
                    cut_rows, replace(layout, step=step), length, [row], ran.inputs, ran.outputs
                )
                if not same_answer(part, (await run(inputs)).outputs, comparison):
                    return 0
        except ExecutionFault, Malformed:
            continue
        return step
    return 0
