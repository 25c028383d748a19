"""Read the JSON files that are published beside a model."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from p2pfleet.adapters.models import ModelSource
from p2pfleet.core.errors import usage_error

ADVICE = "Restore the file from the model's repository."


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


@contextmanager
def interpreting(source: ModelSource, names: str) -> Iterator[None]:
    """Report a missing or mistyped value in the files ``names`` as the model's fault."""
    try:
        yield
    except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
        raise usage_error(
            f"{names} of {source.name} has a missing or invalid value ({error!r:.200}).", ADVICE
        ) from error
