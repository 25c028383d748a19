"""The layers of Qwen3.5 and LFM2 that keep a state of fixed size."""

from __future__ import annotations

import torch
from torch import Tensor

from ..generation.layout import Array
from .hardware import Placement

CHUNK_TOKENS = 64
"""The delta rule takes so many tokens in one step. Token by token, a device would mostly idle."""


def causal_convolution(
    put: Placement, x: Tensor, weight: Array, bias: Array | None, state: Tensor, *,
    activation: bytes = b"none",
) -> tuple[Tensor, Tensor]:  # fmt: skip
    """Convolve each channel of ``[rows, channels, tokens]``, whose past is ``state``."""
    whole, new = torch.cat((state, x), -1), x.shape[-1]
    y = (whole.unfold(-1, weight.shape[-1], 1) * put(weight)).sum(-1)
    if bias is not None:
        y += put(bias)[:, None]
    return y if activation == b"none" else torch.nn.functional.silu(y), whole[..., new:].clone()


def gates(put: Placement, a: Tensor, bias: Array, scale: Array, b: Tensor) -> tuple[Tensor, Tensor]:
    """Return each head's logarithmic decay and its rate of update."""
    return put(scale) * torch.nn.functional.softplus(a + put(bias)), b.sigmoid()


def gated_norm(put: Placement, x: Tensor, scale: Array, gate: Tensor, *, epsilon: float) -> Tensor:
    """Normalise each head, and multiply it by its gate."""
    heads = x.unflatten(-1, (-1, len(scale)))
    normed = torch.nn.functional.rms_norm(heads, scale.shape, put(scale), epsilon)
    return normed.flatten(-2) * torch.nn.functional.silu(gate)


def gated_delta_rule(
    put: Placement, q: Tensor, k: Tensor, v: Tensor, state: Tensor, decay: Tensor, rate: Tensor, *,
    q_num_heads: int, kv_num_heads: int, scale: float = 0,
) -> tuple[Tensor, Tensor]:  # fmt: skip
    """Update ``state``, which is ``[rows, heads, key size, value size]``, and read it."""
    key_size, value_size = state.shape[2:]

    def heads(x: Tensor, size: int) -> Tensor:
        found = x.unflatten(-1, (-1, size)).transpose(1, 2)
        shared = kv_num_heads // found.shape[1]  # several heads of values share queries and keys
        return found[:, :, None].expand(-1, -1, shared, -1, -1).flatten(1, 2)

    q = q * (scale or key_size**-0.5)
    given = (
        heads(q, key_size),
        heads(k, key_size),
        heads(v, value_size),
        heads(decay, 1),
        heads(rate, 1),
    )
    outputs = []
    for chunk in zip(*(one.split(CHUNK_TOKENS, 2) for one in given), strict=True):
        output, state = _delta_chunk(state, *chunk)
        outputs.append(output)
    return torch.cat(outputs, 2).transpose(1, 2).flatten(2), state


def _delta_chunk(
    state: Tensor, q: Tensor, k: Tensor, v: Tensor, decay: Tensor, rate: Tensor
) -> tuple[Tensor, Tensor]:
    """Solve for the updates of all tokens together, each of which depends on the earlier ones.

    Token ``i`` adds ``k[i] u[i]`` to the state, where ``u[i]`` is ``rate[i]`` times the difference
    between ``v[i]`` and what the state holds for ``k[i]``. That is a triangular system in ``u``.
    """
    # What remains at token i of token j's update. Subtracting two running sums would round more.
    remains = decay.expand(-1, -1, -1, decay.shape[2]).tril(-1).cumsum(2).exp().tril()
    kept, columns = decay.cumsum(2).exp(), k.transpose(2, 3)
    earlier, wanted = rate * (k @ columns) * remains, rate * (v - kept * (k @ state))
    updates = torch.linalg.solve_triangular(earlier, wanted, upper=False, unitriangular=True)
    output = kept * (q @ state) + ((q @ columns) * remains) @ updates
    return output, kept[:, :, -1:] * state + (columns * remains[:, :, -1:]) @ updates
