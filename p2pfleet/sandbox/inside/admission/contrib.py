"""The com.microsoft operators that volunteers accept by default.

Each has a CPU kernel, maps numeric tensors to numeric tensors, holds no subgraph, names no file and
draws no random numbers. Each has a seed model in ``tests/fuzz/contrib.py``. Operators that search
or sample (BeamSearch), and those that only the layout optimiser for one CPU writes, are left out.
"""

from __future__ import annotations

_ATTENTION = (
    "Attention", "GroupQueryAttention", "MultiHeadAttention", "QAttention", "RotaryEmbedding",
)  # fmt: skip
_NORMALISATION = (
    "EmbedLayerNormalization", "QEmbedLayerNormalization", "SkipLayerNormalization",
    "SkipSimplifiedLayerNormalization",
)  # fmt: skip
_ACTIVATIONS = ("BiasGelu", "FastGelu", "Gelu", "QuickGelu")
_FUSED_PRODUCTS = ("FusedConv", "FusedGemm", "FusedMatMul")
_QUANTISED_WEIGHTS = ("GatherBlockQuantized", "MatMulBnb4", "MatMulNBits")
_QUANTISED_ACTIVATIONS = (
    "DequantizeLinear", "DynamicQuantizeLSTM", "DynamicQuantizeMatMul", "MatMulIntegerToFloat",
    "QGemm", "QLinearAdd", "QLinearAveragePool", "QLinearConcat", "QLinearGlobalAveragePool",
    "QLinearLeakyRelu", "QLinearMul", "QLinearSigmoid", "QLinearSoftmax", "QLinearWhere",
    "QuantizeLinear",
)  # fmt: skip
STATE_OPERATORS = frozenset((
    "CausalConvWithState", "GatedRMSNorm", "LinearAttention", "LinearAttentionGate",
    "MRotaryEmbedding",
))  # fmt: skip
"""A model with one of these has the need ``state_ops``."""

REVIEWED = frozenset((
    *_ATTENTION, *_NORMALISATION, *_ACTIVATIONS, *_FUSED_PRODUCTS, *_QUANTISED_WEIGHTS,
    *_QUANTISED_ACTIVATIONS, *STATE_OPERATORS,
))  # fmt: skip
