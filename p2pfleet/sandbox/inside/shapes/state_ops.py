"""Shape rules and operation counts for linear attention and convolutions with a state.

They also hold for the operators of the same names in ONNX's opset 27.
"""

from __future__ import annotations

from math import prod

from .call import Call, Rule
from .compute_ops import like_first_input
from .guess import NOTHING, Guess, guess_of

# Operations for each token and element of the state: one for the decay, two to read the key's old
# value, and two to add the new one.
_UPDATES: dict[bytes | None, int] = {b"linear": 2, b"gated": 3, b"delta": 4}
_GATED_DELTA = 5


def state_operations(call: Call, outputs: list[Guess]) -> int | None:
    """Count the products of an operator with a state; ``None`` for any other operator."""
    output, state = outputs[0].dims, outputs[-1].dims
    if call.op == "CausalConvWithState" and output and (kernel := call.dims(1)):
        return 2 * prod(output) * prod(kernel[1:])
    if call.op == "LinearAttention" and output and state:
        rule = call.attributes.get(b"update_rule")
        update = _UPDATES.get(rule.s if rule else None, _GATED_DELTA)
        return update * output[1] * prod(state) + 2 * prod(output) * state[2]
    return None


def _linear_attention(call: Call) -> list[Guess]:
    query, value = call.dims(0), call.dims(2)
    if not query or not value:
        return [NOTHING, guess_of(call.dims(3))]
    batch, tokens, width = query
    heads, kv_heads = call.integer(b"q_num_heads", 1), call.integer(b"kv_num_heads", 1)
    value_size = value[2] // kv_heads
    return [
        guess_of((batch, tokens, max(heads, kv_heads) * value_size)),
        guess_of((batch, kv_heads, width // heads, value_size)),
    ]


def _causal_convolution(call: Call) -> list[Guess]:
    taken, kernel = call.dims(0), call.dims(1)
    if not taken or not kernel:
        return [guess_of(taken), guess_of(call.dims(3))]
    state, axis = list(taken), 1 if call.integer(b"channels_last", 0) else -1
    state[axis] = kernel[-1] - 1
    return [guess_of(taken), guess_of(tuple(state))]


def _gates(call: Call) -> list[Guess]:
    return [guess_of(call.dims(0))] * 2


STATEFUL: dict[str, Rule] = {
    "CausalConvWithState": _causal_convolution,
    "LinearAttention": _linear_attention,
    "LinearAttentionGate": _gates,
    **dict.fromkeys(("GatedRMSNorm", "MRotaryEmbedding"), like_first_input),
}
