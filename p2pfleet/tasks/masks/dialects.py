"""Read the patterns of JSON Schema and of pydantic with Python's ``re``."""

import re
import sys
import warnings
from functools import cache, lru_cache
from itertools import chain, groupby
from typing import Any

from p2pfleet.extras import require

_ESCAPE = r"\\[pPxu]\{[^}]*\}|\\[pP]\w|\\."
_PIECE = re.compile(rf"{_ESCAPE}|\[\^?+\]?+(?:\\.|[^\]\\])*\]|\(\?<(?![=!])", re.DOTALL)
_RUST = {
    r"\w": r"\p{Word}", r"\W": r"\P{Word}", "[:alpha:]": "A-Za-z", "[:digit:]": "0-9",
    "[:alnum:]": "0-9A-Za-z", "[:upper:]": "A-Z", "[:lower:]": "a-z", "[:xdigit:]": "0-9A-Fa-f",
    "[:space:]": r"\t-\r ", "[:blank:]": r"\t ", "[:punct:]": r"!-/:-@\[-`{-~",
    "[:word:]": "0-9A-Za-z_", "[:print:]": " -~", "[:graph:]": "!-~", "[:ascii:]": r"\x00-\x7f",
}  # fmt: skip


def from_pydantic(schema: Any) -> Any:
    """Respell the patterns of a class's schema. Its ``\\w`` has vowel signs, unlike Python's."""

    def respelt(pattern: str) -> str:
        return re.sub(r"\\.|\[:\w+:\]", lambda one: _RUST.get(one[0], one[0]), pattern)

    if isinstance(schema, list):
        return list(map(from_pydantic, schema))
    if not isinstance(schema, dict):
        return schema
    found = {key: from_pydantic(one) for key, one in schema.items()}
    if isinstance(found.get("pattern"), str):
        found["pattern"] = respelt(found["pattern"])
    if isinstance(named := found.get("patternProperties"), dict):
        found["patternProperties"] = {respelt(key): one for key, one in named.items()}
    return found


@lru_cache(1024)
def compiled(pattern: str) -> re.Pattern[str]:
    """Compile ``pattern``, with its Unicode properties written out. Raises ``re.error``."""

    def respelt(piece: re.Match[str]) -> str:
        if piece[0].startswith("["):
            return re.sub(_ESCAPE, lambda one: _in_class(one[0]), piece[0])
        if (inside := _in_class(piece[0])) != piece[0]:
            return f"[{inside}]"
        return {r"\z": r"\Z", "(?<": "(?P<"}.get(piece[0], piece[0])

    with warnings.catch_warnings(action="ignore"):
        return re.compile(_PIECE.sub(respelt, pattern))


@lru_cache(256)
def _in_class(escape: str) -> str:
    """Return what stands for ``escape`` between square brackets."""
    name = escape[2:].strip("{}").rpartition("=")[2]
    if escape[1] not in "pP":
        return rf"\U{name:0>8}" if escape[2:3] == "{" else escape
    require("tokenizers", "a pattern with a Unicode property")
    from tokenizers import Regex, normalizers  # Python's own tables lack the scripts

    members = rf"\p{{{name}}}" + ("\u200c\u200d" if name == "Word" else "")
    try:
        others = Regex(f"[{'^' if escape[1] == 'p' else ''}{members}]{{1,999}}")
    except Exception:  # the library raises plain Exception
        raise re.error(f"unknown property {escape}") from None
    inside = set(normalizers.Replace(others, "").normalize_str(alphabet()))
    runs = (list(run) for is_in, run in groupby(alphabet(), inside.__contains__) if is_in)
    return "".join(rf"\U{ord(run[0]):08x}-\U{ord(run[-1]):08x}" for run in runs)


@cache
def alphabet() -> str:
    """Return the characters in order. Unassigned and private planes have only their ends."""
    used = range(0xD800), range(0xE000, 0x34000), range(0xDFFFF, 0xE0200)
    return "".join(map(chr, chain(*used, (0xEFFFF, 0xF0000, sys.maxunicode))))
