"""Load a decoder onto a device: divide the memory, and choose how its matrices are multiplied."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod

import numpy as np
import torch

from ..generation.caches import resize
from ..generation.decoder import Decoder
from ..generation.loop import CHUNK_TOKENS
from ..generation.names import SHARED
from ..generation.queries import whole
from ..generation.remote import TOLERANCE, describe
from ..generation.sampling import Array, sketch
from ..probe_values import integers
from ..terms import GROUP_ROWS_MAX, ChildLimits
from ..units import EngineFault
from .engine import DeviceEngine
from .graph import read_graph, unsupported
from .hardware import Device, reporting_faults
from .products import CHECKSUM_LIMIT, Product

RESERVE_BYTES, RESERVE_SHARE = 4 * 2**30, 1 / 4
"""Expanded weights leave the larger of these free. With less, a small group would cost more."""
CACHE_SHARE = 0.6
"""The cache may take this share of what the weights leave. The rest is for a call's own values."""
ROW_COPIES = 16
"""A call, its graphs and sampling hold about so many times the widest product of each row."""
TRIAL_TOKENS, TRIAL_LOGITS = 128, 16
LEAST_GAIN = 1.1


def load(
    model: memoryview, terms: ChildLimits, weights: memoryview | None, device: Device
) -> Decoder:
    """Admit a model and upload it. Raises ``ModelError`` or ``EngineFault``."""
    torch.set_float32_matmul_precision("highest")
    layout, described = describe(model, terms)
    if layout.grouping != SHARED or described.quantised:
        raise unsupported("a graph that is not from the converter's builder")
    if any(one.empty.dtype != np.float32 for one in layout.caches):
        raise unsupported("a cache that is not in float32")
    graph = read_graph(model, weights)
    with reporting_faults():
        engine = DeviceEngine(graph, layout, device)
        packed_bytes = sum(one.packed_bytes for one in engine.products)
        free = device.free_bytes(terms.memory_bytes - 3 * len(model) + packed_bytes)
        room = free - max(min(RESERVE_BYTES, free // 2), int(RESERVE_SHARE * free))
        row_bytes = 4 * ROW_COPIES * max(one.outputs for one in engine.products)
        rows = int((1 - CACHE_SHARE) * (free - room)) // row_bytes
        engine.wide_tokens = min(GROUP_ROWS_MAX, max(1, rows // CHUNK_TOKENS) * CHUNK_TOKENS)
        used = _place_fastest(engine, device, room)
    for product in engine.products:
        product.matrix = None
    memory_bytes = int(CACHE_SHARE * (free - used)) + 3 * len(model)
    return Decoder(engine, described, terms._replace(memory_bytes=memory_bytes))


def place(products: Sequence[Product], room: int, halves: bool) -> int:
    """Expand the matrices that fit into ``room`` bytes, pack the rest, and return their size."""
    used = sum(one.packed_bytes for one in products)
    for product in products:
        product.unload()
    for product in products:
        weights, others = product.outputs * product.inputs, used - product.packed_bytes
        limit = max(room, used)
        if halves and others + 2 * weights <= limit and product.keep_halves():
            used = others + 2 * weights
        elif others + 4 * weights <= limit:
            product.keep_floats()
            used = others + 4 * weights
        else:
            product.keep_packed()
    return used


def _place_fastest(engine: DeviceEngine, device: Device, room: int) -> int:
    """Use tensor cores if they are faster on this model, and err by under half of each limit."""
    used = place(engine.products, room, halves=False)
    if not device.has_tensor_cores:
        return used
    expected, plain_ns = _trial(engine)
    used = place(engine.products, room, halves=True)
    try:
        found, halves_ns = _trial(engine)
    except EngineFault:
        found, halves_ns = expected, plain_ns
    error = max(
        np.abs(sketch(ours, best) - sketch(theirs, best)).max()
        for ours, theirs, best in zip(found, expected, expected.argmax(1), strict=True)
    )
    is_close = error < TOLERANCE / 2 and engine.largest_error < CHECKSUM_LIMIT / 2
    if is_close and LEAST_GAIN * halves_ns < plain_ns:
        return used
    engine.largest_error = 0
    return place(engine.products, room, halves=False)


def _trial(engine: DeviceEngine) -> tuple[Array, int]:
    """Return the last logits of the texts in a full call, and its time. A first call warms up."""
    layout, vocabulary = engine.layout, 1
    shape = engine.wide_tokens // TRIAL_TOKENS, min(TRIAL_TOKENS, layout.short_tokens)
    for _ in range(2):
        cache = [one.empty for one in layout.caches]
        resize(engine, cache, *shape, ())
        texts = (integers(1, prod(shape), 31) % vocabulary).reshape(shape).tolist()
        feeds = layout.feeds(texts, (), np.ones(shape, np.int64), TRIAL_LOGITS)
        began_ns = engine.clock_ns()
        logits = engine.in_place(cache, shape[0])(feeds)
        took_ns, vocabulary = engine.clock_ns() - began_ns, logits.shape[2]
    return whole(logits).reshape(-1, vocabulary), took_ns
