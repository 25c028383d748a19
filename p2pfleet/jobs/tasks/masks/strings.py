"""Regular expressions for JSON strings: free, counted, of a format, or matching a pattern."""

from __future__ import annotations

import json
import re
import sys
import warnings
from functools import cache, lru_cache

_HEX = "[0-9a-fA-F]"
_UNICODE_ESCAPE = (
    rf"\\u(?:[0-9a-cefA-CEF]{_HEX}|[dD][0-7]|[dD][89abAB]{_HEX}{{2}}\\u[dD][c-fC-F]){_HEX}{{2}}"
)
COUNTED_CHARACTER = r'(?:[^"\\\x00-\x1f]|\\["\\/bfnrt])'
"""Without ``\\u``, which would double the states that count. Only control characters need it."""
CHARACTER = f"(?:{COUNTED_CHARACTER}|{_UNICODE_ESCAPE})"

_LEAP_YEAR = "[1-9][0-9](?:0[48]|[2468][048]|[13579][26])|(?:[2468][048]|[13579][26])00"
_DATE = (
    "(?:[1-9][0-9]{3}-(?:(?:0[1-9]|1[0-2])-(?:0[1-9]|1[0-9]|2[0-8])|(?:0[13-9]|1[0-2])-(?:29|30)"
    f"|(?:0[13578]|1[02])-31)|(?:{_LEAP_YEAR})-02-29)"
)
_MINUTE = "(?:[01][0-9]|2[0-3]):[0-5][0-9]"
_TIME = rf"{_MINUTE}:[0-5][0-9](?:\.[0-9]{{1,6}})?(?:Z|[+-]{_MINUTE})"
_LABEL = "[A-Za-z0-9]+(?:-+[A-Za-z0-9]+)*"
FORMATS = {
    "date": _DATE,
    "time": _TIME,
    "date-time": f"{_DATE}T{_TIME}",
    "email": rf"[A-Za-z0-9_%+'-]+(?:\.[A-Za-z0-9_%+'-]+)*@{_LABEL}(?:\.{_LABEL})+",
    "uuid": f"{_HEX}{{8}}(?:-{_HEX}{{4}}){{3}}-{_HEX}{{12}}",
}

_PIECE = re.compile(
    r"(?P<repeat>[*+?]|\{\d+(?:,\d*)?\})\??(?![*+?{])"
    r"|(?P<open>\((?:\?:)?(?!\?))"
    r"|(?P<atom>\\(?:[dDwWsStnr\W_]|u[0-9a-fA-F]{4}|x[0-9a-fA-F]{2})"
    r"|\[\^?+(?:\\.|[^\]\\])+\]|[^\\\[(){|*+?^$])"
    r"|[)|^$]",
    re.DOTALL,
)


def literal(value: object) -> str:
    """Return the expression for the one spelling of ``value`` as JSON."""
    plain = json.dumps(value, ensure_ascii=False)
    return _verbatim(plain.encode(errors="backslashreplace").decode())


def _verbatim(text: str) -> str:
    return re.sub("[^0-9A-Za-z]", lambda one: rf"\x{{{ord(one[0]):x}}}", text)


def pattern_regex(pattern: str) -> str:
    """Return the expression for the JSON spelling, without quotes, of what ``pattern`` finds.

    Raises:
        ValueError: With the start of what is not supported.
    """
    branches: list[list[str]] = [[]]
    at = depth = 0
    while at < len(pattern):
        piece, branch = _PIECE.match(pattern, at), branches[-1]
        if piece is None or (
            (piece[0] == "^" and branch)
            or (piece[0] == "$" and (depth or pattern[at + 1 : at + 2] not in ("", "|")))
        ):
            raise ValueError(pattern[at : at + 12])
        at, depth = piece.end(), depth + bool(piece["open"]) - (piece[0] == ")")
        if piece[0] == "|" and not depth:
            branches.append([])
        elif piece["atom"]:
            branch.append(_characters(piece[0]))
        else:
            branch.append("(?:" if piece["open"] else piece["repeat"] or piece[0])
    # Without an anchor, a pattern may match anywhere in the string.
    rest = f"{COUNTED_CHARACTER}*"
    for branch in branches:
        branch[:] = branch[1:] if branch[:1] == ["^"] else [rest, *branch]
        branch[:] = branch[:-1] if branch[-1:] == ["$"] else [*branch, rest]
    return f"(?:{'|'.join(map(''.join, branches))})"


@lru_cache(1024)
def _characters(atom: str) -> str:
    """Return the JSON spellings of the characters that one element of a pattern matches.

    Validators disagree on classes such as ``\\w`` beyond ASCII, so both readings must match.
    """
    if atom.isalnum():
        return _verbatim(atom)
    with warnings.catch_warnings(action="ignore"):
        both = re.compile(f"(?:(?=(?a:{atom})){atom})++")
    ranges = "".join(
        f"{_verbatim(run[0][0])}-{_verbatim(run[0][-1])}"
        for part in _unescaped()
        for run in both.finditer(part)
    )
    escapes = [_verbatim(json.dumps(one)[1:-1]) for one in '"\\\n\t' if both.match(one)]
    if not ranges and not escapes:
        raise ValueError(atom)
    return f"(?:{'|'.join(([f'[{ranges}]'] if ranges else []) + escapes)})"


@cache
def _unescaped() -> list[str]:
    """Return the runs of characters that a JSON string may hold as they are."""
    runs = (0x20, 0x22), (0x23, 0x5C), (0x5D, 0xD800), (0xE000, sys.maxunicode + 1)
    return ["".join(map(chr, range(*run))) for run in runs]
