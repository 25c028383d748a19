"""Regular expressions for JSON strings: free, counted, of a format, or matching a pattern."""

import json
import re
import sys
import warnings
from functools import cache, lru_cache

from p2pfleet.tasks.masks.dialects import alphabet, compiled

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
_BEYOND_ASCII = r"\x{80}-\x{10ffff}"
_URL = (
    "(?:[a-z][a-z0-9+]{1,19}://|(?:mailto|urn|doi|tel|data):)"
    rf"(?:[!#$&-;=?-\[\]_a-z~{_BEYOND_ASCII}]|%{_HEX}{{2}})+"
)
_OCTET = "(?:25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])"
_RANGES_MAX = 16
FORMATS = {
    **dict.fromkeys(("uri", "iri", "url"), _URL),
    "hostname": rf"{_LABEL}(?:\.{_LABEL})*",
    "ipv4": rf"{_OCTET}(?:\.{_OCTET}){{3}}",
    "date": _DATE,
    "time": _TIME,
    "date-time": f"{_DATE}T{_TIME}",
    "email": rf"[A-Za-z0-9_%+'-]+(?:\.[A-Za-z0-9_%+'-]+)*@{_LABEL}(?:\.{_LABEL})+",
    "uuid": f"{_HEX}{{8}}(?:-{_HEX}{{4}}){{3}}-{_HEX}{{12}}",
}

_PIECE = re.compile(
    r"(?P<repeat>[*+?]|\{\d+(?:,\d*)?\})\??(?![*+?{])"
    r"|(?P<open>\((?:\?:|\?P<\w+>)?(?!\?))"
    r"|(?P<atom>\\(?:[dDwWsStnr\W_]|u[0-9a-fA-F]{4}|x[0-9a-fA-F]{2})"
    r"|\[\^?+(?:\\.|[^\]\\])+\]|[^\\\[(){|*+?^$])"
    r"|[)|^$]",
    re.DOTALL,
)
_WRITTEN = re.compile(r"\(\?:|\[(?:\\.|[^\]\\])+\]|\\x\{\w+\}|\\.|\{[\d,]+\}|.")


def estimated_states(regex: str) -> int:
    """Estimate the states of an expression of this package, by its longest branch."""
    groups = [[[0]]]  # for each open group and each of its branches, the states of the elements
    for piece in _WRITTEN.findall(regex):
        branch = groups[-1][-1]
        if piece == "(?:":
            groups.append([[0]])
        elif piece == "|":
            groups[-1].append([0])
        elif piece == ")":
            longest = max(map(sum, groups.pop()))
            groups[-1][-1].append(longest)
        elif piece[0] == "{":
            branch[-1] *= max(1, *map(int, re.findall(r"\d+", piece)))
        elif piece not in "*+?":
            is_wide = piece.startswith("[^") or "10ffff" in piece
            branch.append(1 + 8 * is_wide + len(re.findall(r"-\\x\{\w{3}", piece)) // 2)
    return max(map(sum, groups[0]))


def literal(value: object) -> str:
    """Return the expression for the one spelling of ``value`` as JSON."""
    plain = json.dumps(value, ensure_ascii=False)
    return _verbatim(plain.encode(errors="backslashreplace").decode())


def _verbatim(text: str) -> str:
    return re.sub("[^0-9A-Za-z]", lambda one: rf"\x{{{ord(one[0]):x}}}", text)


def pattern_regex(pattern: str, exact: bool) -> str | None:
    """Return the expression for the JSON spelling, without quotes, of what ``pattern`` finds.

    Unless ``exact``, a class such as ``\\w`` takes all characters beyond ASCII, in far fewer
    states. The result is ``None`` for lookaround, backreferences and anchors within groups.
    """
    read = compiled(pattern)
    pattern = re.sub(r"^\(\?[aisu]+\)", "", read.pattern)
    pattern = re.sub(r"\\.", lambda one: {"A": "^", "Z": "$"}.get(one[0][1], one[0]), pattern)
    branches: list[list[str]] = [[]]
    at = depth = 0
    while at < len(pattern):
        piece, branch = _PIECE.match(pattern, at), branches[-1]
        if piece is None or (
            (piece[0] == "^" and branch)
            or (piece[0] == "$" and (depth or pattern[at + 1 : at + 2] not in ("", "|")))
        ):
            return None
        at, depth = piece.end(), depth + bool(piece["open"]) - (piece[0] == ")")
        if piece[0] == "|" and not depth:
            branches.append([])
        elif piece["atom"]:
            if not (characters := _characters(piece[0], read.flags, exact)):
                return None
            branch.append(characters)
        else:
            branch.append("(?:" if piece["open"] else piece["repeat"] or piece[0])
    # Without an anchor, a pattern may match anywhere in the string.
    rest = f"{COUNTED_CHARACTER}*"
    for branch in branches:
        branch[:] = branch[1:] if branch[:1] == ["^"] else [rest, *branch]
        branch[:] = branch[:-1] if branch[-1:] == ["$"] else [*branch, rest]
    return f"(?:{'|'.join(map(''.join, branches))})"


@lru_cache(1024)
def _characters(atom: str, flags: int, exact: bool) -> str:
    """Return the JSON spellings of the characters that one element of a pattern matches."""
    if atom.isalnum() and not flags & re.IGNORECASE:
        return _verbatim(atom)
    with warnings.catch_warnings(action="ignore"):
        many = re.compile(f"{atom}+", flags)
    runs = [(run[0][0], run[0][-1]) for part in _unescaped() for run in many.finditer(part)]
    if not exact and sum(not last.isascii() for _, last in runs) > _RANGES_MAX:
        runs = [*(run for run in runs if run[0].isascii()), ("\x80", chr(sys.maxunicode))]
    ranges = "".join(f"{_verbatim(first)}-{_verbatim(last)}" for first, last in runs)
    found = [_verbatim(json.dumps(one)[1:-1]) for one in '"\\\n\t\r\f\b' if many.match(one)]
    found += [f"[{ranges}]"] if ranges else []
    return f"(?:{'|'.join(found)})" if found else ""


@cache
def _unescaped() -> list[str]:
    """Return the runs of characters that a JSON string may hold as they are."""
    return re.findall(r'[^"\\\x00-\x1f]+', alphabet())
