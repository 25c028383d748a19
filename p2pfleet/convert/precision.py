"""The precisions of a language model's weights: their names, their sizes, and their loss."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Literal, get_args

from p2pfleet.convert.environment import Converter
from p2pfleet.core.errors import option, usage_error

Precision = Literal["float32", "int8", "int4"]
PRECISIONS: tuple[Precision, ...] = get_args(Precision)
LARGE_LOSS = 0.05
"""Above this KL divergence, the user is warned. int8 usually has less than a tenth of it."""

# At int4, each block of 32 weights also has a float32 scale and a 4-bit zero point.
_BYTES = {"float32": 4, "int8": 1.005, "int4": (16 + 4 + 0.5) / 32}


def check_precision(precision: object) -> None:
    """Raise :class:`P2pfleetError` unless ``precision`` is one of ``PRECISIONS`` or ``None``."""
    if precision is not None and precision not in PRECISIONS:
        raise usage_error(
            f"{option('precision')} cannot be {precision!r}.", f"Choose {', '.join(PRECISIONS)}."
        )


def text_config(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return config.json with the settings of a multimodal model's language model at the top."""
    inner = config.get("text_config")
    stated = inner.items() if isinstance(inner, dict) else ()
    return {**config, **{key: value for key, value in stated if value is not None}}


def converted_bytes(config: Mapping[str, Any], file_bytes: int, precision: str) -> int:
    """Estimate a converted model's size from config.json and the size of its safetensors files."""
    config = text_config(config)
    is_half = (config.get("dtype") or config.get("torch_dtype")) in ("bfloat16", "float16")
    weights = file_bytes / (2 if is_half else 4)
    sizes = config.get("vocab_size"), config.get("hidden_size")
    if precision == "float32" or not (isinstance(sizes[0], int) and isinstance(sizes[1], int)):
        return int(weights * _BYTES[precision])
    head = sizes[0] * sizes[1]  # has 8 bits, and also serves as a tied embedding
    return int((weights - head) * _BYTES[precision] + head * _BYTES["int8"])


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
        warn_of_loss(loss, "int8" if precision == "int4" else "float32", converter)


def warn_of_loss(loss: Mapping[str, float], better: Precision, converter: Converter) -> None:
    """Warn if ``loss`` is large, and name the ``better`` precision."""
    if loss["kl_divergence"] > LARGE_LOSS:
        converter.warn(
            f"Rounding has changed this model noticeably (KL divergence "
            f"{loss['kl_divergence']:.2g}; up to {LARGE_LOSS} counts as small). Some answers will "
            "differ from the original's, and the share of a label can shift. Use the original "
            f"model with {option('precision', better)}, or compare the two on your first rows."
        )
