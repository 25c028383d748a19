"""Load a decoder onto a device: divide its memory among the weights, the cache and a call."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from ..generation.decoder import Decoder
from ..generation.loop import CHUNK_TOKENS
from ..generation.names import SHARED
from ..generation.remote import describe
from ..terms import GROUP_ROWS_MAX, ChildLimits
from .engine import DeviceEngine
from .graph import read_graph, unsupported
from .hardware import Device, reporting_faults
from .products import Product

RESERVE_BYTES, RESERVE_SHARE = 4 * 2**30, 1 / 4
"""Expanded weights leave the larger of these free. With less, a small group would cost more."""
CACHE_SHARE = 0.6
"""The cache may take this share of what the weights leave. The rest is for a call's own values."""
ROW_COPIES = 16
"""A call and its sampling hold about so many times the widest product of each row."""


def load(
    model: memoryview, terms: ChildLimits, weights: memoryview | None, device: Device
) -> Decoder:
    """Admit a model and upload it. Raises ``ModelError`` or ``EngineFault``."""
    torch.set_float32_matmul_precision("highest")
    layout, described = describe(model, terms)
    if layout.grouping != SHARED or described.quantised:
        raise unsupported("a graph that is not from the converter's builder")
    if layout.encodes:
        raise unsupported("an encoder-decoder model")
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
        used = place(engine.products, room)
    memory_bytes = int(CACHE_SHARE * (free - used)) + 3 * len(model)
    return Decoder(engine, described, terms._replace(memory_bytes=memory_bytes))


def place(products: Sequence[Product], room: int) -> int:
    """Expand the matrices that fit into ``room`` bytes, pack the rest, and return their size."""
    used = sum(one.packed_bytes for one in products)
    for product in products:
        expanded = used - product.packed_bytes + 4 * product.outputs * product.inputs
        if expanded <= max(room, used):
            product.keep_floats()
            used = expanded
        else:
            product.keep_packed()
        product.matrix = None
    return used
