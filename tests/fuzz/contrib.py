"""Small valid models for each com.microsoft operator that volunteers accept by default."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np
from onnx import helper

from tests.conformance.cases import Case
from tests.hostile.building import Array, model, node, value

BATCH, TOKENS, WIDTH, HEADS = 2, 3, 32, 2
HEAD = WIDTH // HEADS
SCALE, ZERO = np.array(0.05, np.float32), np.array(128, np.uint8)


def floats(*shape: int) -> Array:
    return np.random.default_rng(shape).standard_normal(shape).astype(np.float32)


def octets(*shape: int) -> Array:
    return np.random.default_rng(shape).integers(0, 256, shape, np.uint8)


def case(
    op: str,
    fed: tuple[int, ...],
    *inputs: Array | None,
    outputs: int = 1,
    dtype: str = "float32",
    domain: str = "com.microsoft",
    variant: str = "",
    returned: int = 1,
    **attributes: Any,
) -> Case:
    """Build a model of one node. The inputs at the positions ``fed`` are fed, the rest constant.

    The node has ``outputs`` outputs, of which the model returns the first ``returned``.
    """
    names = ["" if given is None else f"i{index}" for index, given in enumerate(inputs)]
    arrays = {name: given for name, given in zip(names, inputs, strict=True) if given is not None}
    feeds = {names[index]: arrays.pop(names[index]) for index in fed}
    results = [f"o{index}" for index in range(outputs)]
    data = model(
        [node(op, names, results, domain=domain, **attributes)],
        arrays,
        inputs=[
            value(name, helper.np_dtype_to_tensor_dtype(given.dtype), given.shape)
            for name, given in feeds.items()
        ],
        outputs=[
            value(name, helper.np_dtype_to_tensor_dtype(np.dtype(dtype)), None)
            for name in results[:returned]
        ],
        imports={"com.microsoft": 1},
    )
    title = f"contrib_{op} {variant}".strip()
    return Case(title, data, feeds, (f"{domain}:{op}".lstrip(":"),), True, {}, 0.0, 0.0)


@functools.cache
def contrib_cases() -> tuple[Case, ...]:
    """Return the seed models, sorted by name."""
    cases = (*_attention(), *_normalisation(), *_products(), *_quantised(), *state_cases())
    return tuple(sorted(cases, key=lambda one: one.name))


@functools.cache
def state_cases() -> tuple[Case, ...]:
    """Return the seeds of the need ``state_ops``: one for each path through a kernel."""
    return (*_linear_attention(), *_convolutions(), *_gates(), *_positions())


def _linear_attention() -> list[Case]:
    def rows(*widths: int) -> list[Array]:
        return [floats(BATCH, TOKENS, width) / 4 for width in widths]

    one = functools.partial(case, "LinearAttention", outputs=2, returned=2, q_num_heads=2,
                            kv_num_heads=2)  # fmt: skip
    qkv, past, every = rows(8, 8, 10), floats(BATCH, 2, 4, 5), tuple(range(6))
    return [
        one(every, *qkv, past, *rows(2, 2)),
        one(every, *rows(128, 128, 256), floats(BATCH, 4, 64, 64), *rows(4, 4), kv_num_heads=4,
            update_rule="gated_delta", scale=1.0, variant="as in Qwen3.5"),
        one((0, 1, 2), *rows(16, 8, 10), q_num_heads=4, update_rule="linear", variant="linear"),
        one((0, 3, 4), *qkv, past, *rows(8), update_rule="gated", chunk_size=2, variant="gated"),
        one((1, 5), *qkv, None, None, *rows(1), update_rule="delta", state_window=0,
            variant="delta"),
    ]  # fmt: skip


def _convolutions() -> list[Case]:
    one = functools.partial(case, "CausalConvWithState", outputs=2, returned=2)
    x, kernel, bias, past = floats(BATCH, 6, 5), floats(6, 1, 4), floats(6), floats(BATCH, 6, 3)
    return [
        one((0, 3), x, kernel, bias, past, activation="silu", ndim=1),
        one((0, 1, 2, 3), floats(BATCH, 6, 1), kernel, bias, past, variant="one token"),
        one((0,), x, kernel, state_window=0, activation="none", variant="no past"),
        one((0, 1), x, floats(6, 1, 1), dilation=1, variant="one tap"),
        one((0, 3), floats(BATCH, 5, 2, 3), kernel, None, floats(BATCH, 3, 2, 3), channels_last=1,
            state_length=0, state_channels_last=-1, state_update_capacity=0, input_channels=0,
            input_channel_offset=0, variant="channels last"),
    ]  # fmt: skip


def _gates() -> list[Case]:
    x, row = floats(BATCH, TOKENS, WIDTH), floats(WIDTH)
    half = x.astype(np.float16)
    return [
        case("LinearAttentionGate", (0, 3), x, row, row, x, outputs=2, returned=2),
        case("LinearAttentionGate", (0, 1, 2), half, row, row, dtype="float16", variant="decay"),
        case("GatedRMSNorm", (0, 2), x, floats(HEAD), x, epsilon=1e-6),
        case("GatedRMSNorm", (0, 1, 2), half, half[0, 0], half, dtype="float16",
             activation="sigmoid", variant="sigmoid"),
    ]  # fmt: skip


def _positions() -> list[Case]:
    one = functools.partial(case, "MRotaryEmbedding", mrope_section=[4, 2, 2])
    x, positions = floats(BATCH, TOKENS, WIDTH), np.tile(np.arange(TOKENS), (3, BATCH, 1))
    angles, few = floats(8, HEAD // 2), floats(8, 4)
    half = angles.astype(np.float16)
    return [
        one((0, 1), x, positions, few, few, num_heads=HEADS, rotary_embedding_dim=8,
            mrope_section=[2, 1, 1], mrope_layout=1, interleaved=0),
        one((0, 1, 2, 3), x, positions, angles, angles, num_heads=HEADS, is_packed_batching=1,
            variant="packed"),
        one((0, 1), floats(BATCH, HEADS, TOKENS, HEAD).astype(np.float16), positions, half, half,
            dtype="float16", interleaved=1, scale=0.5, variant="by head"),
    ]  # fmt: skip


def _attention() -> list[Case]:
    x, mask = floats(BATCH, TOKENS, WIDTH), np.ones((BATCH, TOKENS), np.int32)
    bias, past, shared = floats(3 * WIDTH), floats(BATCH, HEADS, 4, HEAD), floats(BATCH, 1, 4, HEAD)
    token, key = floats(BATCH, 1, WIDTH), floats(BATCH, 1, HEAD)
    angles, positions = floats(8, HEAD // 2), np.tile(np.arange(TOKENS), (BATCH, 1))
    return [
        case("Attention", (0, 3), x, floats(WIDTH, 3 * WIDTH), bias, mask, num_heads=HEADS),
        case("QAttention", (0, 5), octets(BATCH, TOKENS, WIDTH), octets(WIDTH, 3 * WIDTH), bias,
             SCALE, SCALE, mask, ZERO, ZERO, num_heads=HEADS),
        case("MultiHeadAttention", (0, 1, 2, 6, 7), x, x, x, bias, None, None, past, past,
             outputs=3, num_heads=HEADS, unidirectional=1),
        case("GroupQueryAttention", (0, 1, 2, 3, 4, 5, 6), token, key, key, shared, shared,
             np.full(BATCH, 4, np.int32), np.array(5, np.int32), angles, angles,
             outputs=3, num_heads=HEADS, kv_num_heads=1, do_rotary=1, local_window_size=-1),
        case("RotaryEmbedding", (0, 1), x, positions, angles, angles, interleaved=0),
    ]  # fmt: skip


def _normalisation() -> list[Case]:
    x, row = floats(BATCH, TOKENS, WIDTH), floats(WIDTH)
    ids, table, small = np.ones((BATCH, TOKENS), np.int32), floats(8, WIDTH), octets(8, WIDTH)
    return [
        case("EmbedLayerNormalization", (0, 1, 7), ids, ids, table, table, table, row, row, ids,
             outputs=2, epsilon=1e-5),
        case("QEmbedLayerNormalization", (0, 1, 7), ids, ids, small, small, small, octets(WIDTH),
             octets(WIDTH), ids, *[SCALE] * 5, *[ZERO] * 5, outputs=2, epsilon=1e-5),
        case("SkipLayerNormalization", (0, 1), x, x, row, row, row, epsilon=1e-5),
        case("SkipSimplifiedLayerNormalization", (0, 1), x, x, row, epsilon=1e-5),
        # onnxruntime registers this one in ONNX's own domain.
        case("SimplifiedLayerNormalization", (0,), x, row, domain="", axis=-1, epsilon=1e-5),
        case("BiasGelu", (0,), x, row),
        case("FastGelu", (0,), x, row),
        case("Gelu", (0,), x),
        case("QuickGelu", (0,), x, alpha=1.702),
    ]  # fmt: skip


def _products() -> list[Case]:
    x = floats(TOKENS, WIDTH)
    return [
        case("FusedConv", (0,), floats(1, 2, 5, 5), floats(4, 2, 3, 3), floats(4),
             activation="Relu", group=1, strides=[1, 1], pads=[1, 1, 1, 1]),
        case("FusedGemm", (0,), x, floats(8, WIDTH), floats(8), activation="Relu", transB=1),
        case("FusedMatMul", (0, 1), floats(BATCH, WIDTH, TOKENS), floats(BATCH, 8, WIDTH),
             transA=1, transB=1, alpha=0.5),
        case("MatMulNBits", (0,), x, octets(8, 2, 8), floats(8, 2), octets(8, 1),
             K=WIDTH, N=8, bits=4, block_size=16, accuracy_level=0),
        case("MatMulBnb4", (0,), x, octets(8 * WIDTH // 2), floats(16),
             K=WIDTH, N=8, block_size=16, quant_type=1),
        case("GatherBlockQuantized", (1,), octets(8, WIDTH // 2), np.array([[1, 7, 0]]),
             floats(8, 2), bits=4, block_size=16, gather_axis=0, quantize_axis=1),
    ]  # fmt: skip


def _quantised() -> list[Case]:
    x, weights, grid = floats(TOKENS, WIDTH), octets(WIDTH, 8), (SCALE, ZERO)
    a, image = (octets(TOKENS, WIDTH), *grid), (octets(1, 2, 4, 4), *grid)
    each = (SCALE.reshape(1), ZERO.reshape(1))
    quantised = functools.partial(case, dtype="uint8")
    return [
        case("DequantizeLinear", (0,), *a),
        case("DynamicQuantizeMatMul", (0,), x, weights, *grid, floats(8)),
        case("DynamicQuantizeLSTM", (0,), floats(TOKENS, BATCH, 8), octets(1, 8, 16),
             octets(1, 4, 16), *[None] * 5, *each, *each, hidden_size=4),
        case("MatMulIntegerToFloat", (0,), a[0], weights, SCALE, SCALE, ZERO, ZERO),
        quantised("QuantizeLinear", (0,), x, *grid),
        quantised("QGemm", (0,), *a, weights, *grid, np.ones(8, np.int32), *grid, transB=0),
        quantised("QLinearAdd", (0, 3), *a, *a, *grid),
        quantised("QLinearMul", (0, 3), *a, *a, *grid),
        quantised("QLinearSigmoid", (0,), *a, *grid),
        quantised("QLinearLeakyRelu", (0,), *a, *grid, alpha=0.1),
        quantised("QLinearSoftmax", (0,), *a, *grid, axis=-1, opset=13),
        quantised("QLinearConcat", (2, 5), *grid, *a, *a, axis=1),
        quantised("QLinearWhere", (0, 1, 4), x > 0, *a, *a, *grid),
        quantised("QLinearAveragePool", (0,), *image, *grid, kernel_shape=[2, 2], strides=[2, 2]),
        quantised("QLinearGlobalAveragePool", (0,), *image, *grid, channels_last=0),
    ]  # fmt: skip
