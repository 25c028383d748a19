"""Read the JSON files that are published beside a model."""

import base64
import json
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from p2pfleet.core.errors import usage_error
from p2pfleet.models import ModelSource
from p2pfleet.models.cache import cached
from p2pfleet.models.layout import RESTORE

ADVICE = RESTORE


def read_json(source: ModelSource, name: str, kind: type = dict) -> Any:
    """Return the content of the model's file ``name``, or an empty ``kind`` if there is none.

    Raises:
        P2pfleetError: The file cannot be read, or does not hold a ``kind``.
    """
    path = source.file(name)
    if path is None:
        return kind()
    try:
        content = json.loads(path.read_bytes())
    except (OSError, ValueError, RecursionError) as error:
        raise usage_error(f"{path} cannot be read as JSON: {error}.", ADVICE) from error
    if not isinstance(content, kind):
        raise usage_error(f"{path} holds no JSON {'object' if kind is dict else 'array'}.", ADVICE)
    return content


def packed_tokenizer(spec: Mapping[str, Any]) -> str:
    """Compress the content of a tokenizer.json for the row index."""
    return base64.b64encode(zlib.compress(json.dumps(spec).encode(), 1)).decode()


def unpacked_tokenizer(packed: str) -> Any:
    """Load a :func:`packed_tokenizer`. Callers share it. Raises the library's plain Exception."""
    from tokenizers import Tokenizer

    def load() -> Any:
        return Tokenizer.from_buffer(zlib.decompress(base64.b64decode(packed)))

    return cached("unpacked tokenizer", packed, load)


def check_fields(
    source: ModelSource,
    name: str,
    config: Mapping[str, Any],
    known: Mapping[str, tuple[Any, ...] | None],
) -> None:
    """Refuse a field of the file ``name`` that would otherwise be ignored.

    ``known`` has the supported values of each field, or ``None`` if it may have any.
    """
    for field, value in config.items():
        allowed = known.get(field, (None,))
        if allowed is not None and value not in allowed:
            raise usage_error(
                f"{name} of {source.name} sets {field:.80} to {value!r:.200}, which is not "
                "supported.",
                "Use another model, or remove that field from a copy if it does not change the "
                "results.",
            )


@contextmanager
def interpreting(source: ModelSource, names: str) -> Iterator[None]:
    """Report a missing or mistyped value in the files ``names`` as the model's fault."""
    try:
        yield
    except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
        raise usage_error(
            f"{names} of {source.name} has a missing or invalid value ({error!r:.200}).", ADVICE
        ) from error
