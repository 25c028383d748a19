"""Read choices from an option's text, a file, or Python values."""

import json
import os
import re
from collections.abc import Collection, Mapping
from enum import Enum
from numbers import Number
from typing import Any

import numpy as np

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tasks.masks import check_choices
from p2pfleet.tasks.text.encoder import read_text_file

_QUOTED = r'"(?:[^"]|"")*"'
_CELL = re.compile(rf"(?:^|[,，])(\s*{_QUOTED}\s*(?=[,，]|$)|[^,，]*)")


def read_choices(given: Any, word: str = "choices") -> dict[str, Any]:
    """Return the caller's values by the text that the model writes for each.

    Raises :class:`P2pfleetError`, which names the option ``word``.
    """
    values: list[Any]
    if isinstance(given, os.PathLike):
        values = _from_file(given, word)
    elif isinstance(given, str):
        values = _split(given)
    elif isinstance(given, set | frozenset):
        values = sorted(given, key=str)
    elif hasattr(given, "to_pylist"):
        values = given.to_pylist()
    elif (
        isinstance(given, Collection)
        and not isinstance(given, Mapping | bytes)
        and getattr(given, "ndim", 1) == 1
    ):
        values = list(given)
    else:
        raise usage_error(
            f"{option(word)} cannot be {given!r:.80}.",
            "Give a list or a one-dimensional array of texts or numbers, an Enum, or a Path.",
        )
    texts = list(map(_text, values))
    check_choices(texts)
    return dict(zip(texts, values, strict=True))


def _text(value: object) -> str:
    if isinstance(value, Enum):
        value = value.value if isinstance(value.value, str) else value.name
    if isinstance(value, str) or (isinstance(value, Number | np.bool_) and str(value) != "nan"):
        return str(value).strip()
    raise usage_error(f"the choice {value!r:.80} is no text or number.", "Remove or quote it.")


def _split(text: str) -> list[str]:
    """Split at commas. Quotes are part of the choices, unless a pair of them encloses a comma."""
    cells = [one.strip() for one in _CELL.findall(text)]
    if len(cells) == 1:
        raise usage_error(
            f"{option('choices')} has only the choice {text!r:.80}.",
            "Separate two or more by commas. For a file, use --choices-file, or a Path in Python.",
        )
    return list(map(_unquoted, cells)) if re.search("[,，]", "".join(cells)) else cells


def _unquoted(cell: str) -> str:
    return cell[1:-1].replace('""', '"') if re.fullmatch(_QUOTED, cell) else cell


def _from_file(path: os.PathLike[str], word: str) -> list[Any]:
    text, name = read_text_file(path, word), os.fspath(path)
    remedy = "Write two or more choices, one on each line without a header, or a JSON list."
    if name.lower().endswith(".json") or re.match(r'\[\s*"', text):
        try:
            values = json.loads(text)
        except (ValueError, RecursionError) as error:
            raise usage_error(f"{name} is not valid JSON: {error!s:.200}.", remedy) from None
    else:
        values = []
        for number, line in enumerate(text.split("\n"), 1):
            cell = re.sub(r"[\s,;\x1a]+$", "", line).strip()  # a spreadsheet's empty columns
            separator = "[\t,;]" if name.lower().endswith(".csv") else "\t"
            if re.search(separator, re.sub(_QUOTED, "", cell)):
                raise usage_error(
                    f"line {number} of {name} has several columns: {line!r:.80}.",
                    "Keep only the column of choices, or put the line in double quotes.",
                )
            values += filter(None, [_unquoted(cell)])
    if not isinstance(values, list) or len(values) < 2:
        raise usage_error(f"{name} has no list of choices, but {text!r:.80}.", remedy)
    return values
