"""Shape rules and operation counts for the heavy com.microsoft operators."""

from __future__ import annotations

from math import prod

from .call import Call, Rule
from .compute_ops import broadcast, like_first_input
from .guess import NOTHING, Dims, Guess, guess_of

PACKED_PRODUCTS = frozenset(("MatMulNBits", "MatMulBnb4"))

# For each attention operator, the input that holds the keys of earlier tokens.
_PAST = {"Attention": 4, "QAttention": 8, "MultiHeadAttention": 6, "GroupQueryAttention": 3}


def attention_operations(call: Call, output: Guess) -> int | None:
    """Count the products of a fused attention operator; ``None`` for any other operator.

    Each query meets every key twice, for the scores and for the weighted sum. Masks are ignored.
    """
    if call.op not in _PAST or output.dims is None or len(output.dims) != 3:
        return None
    keys, projection = output.dims[1], 0
    tokens, second = call.dims(0), call.dims(1)
    if call.op in ("Attention", "QAttention"):
        if not tokens or not second or b"num_heads" not in call.attributes:
            return None  # ONNX's own Attention, which has other inputs
        projection = 2 * prod(tokens) * second[-1]
    elif second and len(second) >= 3:
        keys = second[2 if len(second) == 4 else 1]
    past = call.dims(_PAST[call.op])
    if past and len(past) >= 4:
        keys += past[-2]
    return projection + 4 * prod(output.dims) * keys


def _packed_product(call: Call) -> list[Guess]:
    left = call.dims(0)
    columns = call.integer(b"N" if call.integer(b"transB", 1) else b"K", 0)
    return [guess_of((*left[:-1], columns)) if left else NOTHING]


def _fused_matmul(call: Call) -> list[Guess]:
    a, b = fused_operand(call, 0), fused_operand(call, 1)
    if not a or not b:
        return [NOTHING]
    batch = broadcast([a[:-2], b[:-2]])
    columns = b[-1:] if len(b) > 1 else ()
    return [NOTHING if batch is None else guess_of((*batch, *a[-2:-1], *columns))]


def fused_operand(call: Call, index: int) -> Dims | None:
    """Return the shape of an operand of FusedMatMul after its transpositions."""
    dims, side = call.dims(index), (b"A", b"B")[index]
    if dims is None or len(dims) < 2:
        return dims
    if call.integer(b"transBatch" + side, 0):
        dims = (*dims[1:-1], dims[0], dims[-1])
    return (*dims[:-2], dims[-1], dims[-2]) if call.integer(b"trans" + side, 0) else dims


def _attention(call: Call) -> list[Guess]:
    tokens, weights = call.dims(0), call.dims(1)
    if b"num_heads" not in call.attributes or not tokens or not weights:
        return like_first_input(call)
    sizes = call.integers(b"qkv_hidden_sizes")
    return [guess_of((*tokens[:2], sizes[2] if sizes else weights[-1] // 3))]


def _multi_head_attention(call: Call) -> list[Guess]:
    query, value = call.dims(0), call.dims(2)
    if not query:
        return [NOTHING]
    if value:
        width = value[1] * value[3] if len(value) == 4 else value[2]
    else:
        width = query[2] * query[4] if len(query) == 5 else query[2]
    return [guess_of((*query[:2], width))]


def _group_query_attention(call: Call) -> list[Guess]:
    query, past = call.dims(0), call.dims(3)
    if not query:
        return [guess_of(query)]
    heads, kv_heads = call.integer(b"num_heads", 1), call.integer(b"kv_num_heads", 1)
    # Without keys, the first input holds queries, keys and values side by side.
    head_size = query[2] // (heads if call.dims(1) else heads + 2 * kv_heads)
    present = guess_of((query[0], kv_heads, query[1] + (past[2] if past else 0), head_size))
    return [guess_of((*query[:2], heads * head_size)), present, present]


def _embedding(call: Call) -> list[Guess]:
    ids, table = call.dims(0), call.dims(2)
    if not ids or not table:
        return [NOTHING]
    embedded = guess_of((*ids, table[-1]))
    return [embedded, guess_of(ids[:1]), embedded]


def _skip_normalisation(call: Call) -> list[Guess]:
    same = guess_of(call.dims(0))
    return [same, NOTHING, NOTHING, same]


def _gather_blocks(call: Call) -> list[Guess]:
    table, indices, scales = call.dims(0), call.dims(1), call.dims(2)
    if not table or indices is None or not scales:
        return [NOTHING]
    dims, block = list(table), call.integer(b"block_size", 128)
    packed = call.integer(b"quantize_axis", 1)
    # A table of bytes holds several values in each; only the number of scales shows that here.
    if -(-dims[packed] // block) < scales[packed]:
        dims[packed] *= 8 // call.integer(b"bits", 4)
    axis = call.integer(b"gather_axis", 0) % len(dims)
    return [guess_of((*dims[:axis], *indices, *dims[axis + 1 :]))]


def _quantised_concat(call: Call) -> list[Guess]:
    parts = [one.dims for one in call.inputs[2::3] if one.dims]
    dims, axis = list(parts[0]), call.integer(b"axis", 0)
    dims[axis] = sum(part[axis] for part in parts)
    return [guess_of(tuple(dims))]


CONTRIB: dict[str, Rule] = {
    **dict.fromkeys(PACKED_PRODUCTS, _packed_product),
    "FusedMatMul": _fused_matmul,
    **dict.fromkeys(("Attention", "QAttention"), _attention),
    "MultiHeadAttention": _multi_head_attention,
    "GroupQueryAttention": _group_query_attention,
    **dict.fromkeys(("EmbedLayerNormalization", "QEmbedLayerNormalization"), _embedding),
    **dict.fromkeys(
        ("SkipLayerNormalization", "SkipSimplifiedLayerNormalization"), _skip_normalisation
    ),
    "SimplifiedLayerNormalization": like_first_input,
    "GatherBlockQuantized": _gather_blocks,
    "QLinearConcat": _quantised_concat,
}
