"""The precisions of a language model's weights: their names, their sizes, and their loss."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal, get_args

from p2pfleet.core.errors import option, usage_error
from p2pfleet.jobs.convert.environment import Converter

Precision = Literal["float32", "int8", "int4"]
PRECISIONS: tuple[Precision, ...] = get_args(Precision)

# At int4, each block of 32 weights also has a float32 scale and a 4-bit zero point.
_BYTES = {"float32": 4, "int8": 1.005, "int4": (16 + 4 + 0.5) / 32}


def check_precision(precision: object) -> None:
    """Raise :class:`P2pfleetError` unless ``precision`` is one of ``PRECISIONS`` or ``None``."""
    if precision is not None and precision not in PRECISIONS:
        raise usage_error(
            f"{option('precision')} cannot be {precision!r}.", f"Choose {', '.join(PRECISIONS)}."
        )


def converted_bytes(config: Mapping[str, Any], file_bytes: int, precision: str) -> int:
    """Estimate a converted model's size from config.json and the size of its safetensors files."""
    is_half = (config.get("dtype") or config.get("torch_dtype")) in ("bfloat16", "float16")
    weights = file_bytes / (2 if is_half else 4)
    sizes = config.get("vocab_size"), config.get("hidden_size")
    is_tied = config.get("tie_word_embeddings", True)
    if precision == "float32" or not (isinstance(sizes[0], int) and isinstance(sizes[1], int)):
        return int(weights * _BYTES[precision])
    head = sizes[0] * sizes[1]  # has 8 bits, and is stored apart from a tied embedding
    return int((weights - (0 if is_tied else head)) * _BYTES[precision] + head * _BYTES["int8"])


def report_loss(record: Mapping[str, Any], converter: Converter) -> None:
    """Tell the user the precision and the loss in a conversion.json, if it has them."""
    with suppress(LookupError, TypeError, ValueError):
        precision, loss = record["precision"], record["loss"]
        converter.note(
            f"the weights are {precision:.8}: the most probable next token is the original's at "
            f"{loss['same_next_token']:.0%} of {loss['tokens']:d} positions of a test text, and "
            f"the mean KL divergence is {loss['kl_divergence']:.2g}"
        )
        converter.record("precision", precision)
        converter.record("loss", loss)
