"""Read and validate TOML files with line numbers in errors, and write files atomically."""

import codecs
import difflib
import json
import os
import re
import stat
import tomllib
import typing
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import msgspec

from p2pfleet.core.errors import Advice, ExitCode, Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import PeerId, parse_peer
from p2pfleet.durable_file import remedy_for, replace_file
from p2pfleet.system.files import open_to_read

_SECRETS = ("swarm_key", "members_key")
MAX_FILE_BYTES = 2**20


class ConfigError(P2pfleetError):
    """A file with mistakes in it, all of them."""

    def __init__(self, what: str, mistakes: Sequence[str], advice: str | Advice) -> None:
        lines = "".join(f"\n  - {mistake}" for mistake in mistakes)
        count = "a mistake" if len(mistakes) == 1 else f"{len(mistakes)} mistakes"
        super().__init__(f"{what} has {count}:{lines}\n", advice, ExitCode.USAGE)
        self.mistakes = tuple(mistakes)


class Mistakes:
    """Gathers what is wrong with a file, each with the line on which its key stands.

    ``outermost`` are the keys that belong above the first section, for who put one below.
    """

    def __init__(self, text: str, outermost: Container[str] = ()) -> None:
        self.found: list[str] = []
        self.outermost = outermost
        self._lines = text.splitlines()

    def add(self, key: str, what: str) -> None:
        """``key``, with the names of its tables before it, is not as it should be. A number behind
        the name of a table says which of several is meant, from 1."""
        last = re.escape(key.rpartition(".")[2])
        pattern = re.compile(rf"""\s*(?:["']?{last}["']?\s*[=.]|\[\[?\s*{last}\s*[\].])""")
        lines = list(enumerate(self._lines, 1))[self._section(key.split(".")[:-1]) :]
        line = next((number for number, text in lines if pattern.match(text)), None)
        self.found.append(f"line {line}, {key}: {what}" if line else f"{key}: {what}")

    def _section(self, parts: Sequence[str]) -> int:
        """Where the section begins that these name, as an index; 0 if that cannot be told."""
        name = re.escape(".".join(part for part in parts if not part.isdigit()))
        which = int(parts[-1]) if parts and parts[-1].isdigit() else 1
        header = re.compile(rf"\s*\[\[?\s*{name}\s*\]")
        found = [index for index, text in enumerate(self._lines) if header.match(text)]
        return found[which - 1] if name and 0 < which <= len(found) else 0


def read_toml(path: Path) -> tuple[str, dict[str, Any]]:
    """The text of a file and the table in it. Raises :class:`P2pfleetError`."""
    try:
        with open_to_read(path) as stream:
            if not stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
                raise usage_error(f"{path} is not a regular file.", "Give a .toml file.")
            data = stream.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError as error:
        raise usage_error(f"there is no file {path}.", "Check its name and folder.") from error
    except (OSError, ValueError) as error:
        raise usage_error(
            f"{path} cannot be read: {getattr(error, 'strerror', None) or error}.",
            (isinstance(error, OSError) and remedy_for(error, path)) or "Check its permissions.",
        ) from error
    if len(data) > MAX_FILE_BYTES:
        raise usage_error(
            f"{path} is larger than the limit of {MAX_FILE_BYTES} bytes.",
            "Check that the path names a configuration file.",
        )
    text, foreign_line = _decoded(data)
    if "\0" in text[:4]:
        raise ConfigError(str(path), ["line 1: the file is UTF-16 or not text"], _SAVE_AS_UTF8)
    try:
        text, table = _parsed(text)
    except (ValueError, RecursionError) as error:
        reason = _explained(str(error), text) if isinstance(error, ValueError) else _TOO_DEEP
        raise ConfigError(str(path), [reason], "Correct the file and try again.") from error
    # Comments may be in any code page, but a value would be misread.
    if foreign_line and not repr(table).isascii():
        lines = enumerate(text.split("\n"), 1)
        line = next((n for n, one in lines if not one.split("#")[0].isascii()), foreign_line)
        raise ConfigError(str(path), [f"line {line}: invalid UTF-8"], _SAVE_AS_UTF8)
    return text, table


def _parsed(text: str) -> tuple[str, dict[str, Any]]:
    """Parse the text, or else the text without what pasting from a page or a chat adds to it."""
    with suppress(tomllib.TOMLDecodeError):
        return text, tomllib.loads(text)
    text = re.sub(r"\r(?!\n)", "\n", text)
    text = re.sub(r"(?m)^```[a-z]*(?=\r?$)", "", text)
    # No-break spaces become spaces, except inside quotes.
    text = re.sub(r"""("[^"\n]*"|'[^'\n]*')|\u00a0""", lambda found: found[1] or " ", text)
    return text, tomllib.loads(text)


def _decoded(data: bytes) -> tuple[str, int]:
    """Return the text as editors save it, and the first line whose encoding is a guess (or 0)."""
    wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        return data.decode("utf-16" if wide else "utf-8-sig"), 0
    except UnicodeDecodeError as error:
        text = data.removeprefix(codecs.BOM_UTF8).decode("cp1252", "replace")
        return text, data.count(b"\n", 0, error.start) + 1


_TOO_DEEP = "its lists or tables are nested too deeply"
_SAVE_AS_UTF8 = "Save the file with UTF-8 encoding."
_PLACE = re.compile(r"(?s)(.*) \(at (?:line ([0-9]+), column ([0-9]+)|end of document)\)")
_SYNTAX = {
    "Cannot overwrite a value": "duplicate key; keep one of the two",
    "Cannot declare": "duplicate section; merge the two",
    "Invalid value": 'text needs straight quotes around it, as in "info"; a number needs none',
    "Expected '='": "expected key = value, as in slots = 1",
    "Expected ']": "a section's name needs its closing bracket, as in [energy]",
    "Expected newline": "text follows the value; put text in quotes, and # before a comment",
    "Invalid statement": "expected key = value or [section]; a comment begins with #",
    "Illegal character '\\n'": "the closing quote is missing",
    "Unterminated string": "the closing quote is missing",
    "Unclosed array": "a comma before this item, or the list's closing ], is missing",
    "Unclosed inline table": "a comma or the closing } is missing; keep { } on one line",
    "Unescaped": "put text with backslashes in single quotes, as in 'C:\\data'",
    "Invalid hex value": "put text with backslashes in single quotes, as in 'C:\\data'",
}
# Unquoted values as people type them. Each pattern follows an "=", and its remedy may quote it.
_SPELLINGS = {
    r"(-?[0-9]+),([0-9]+)": r"write decimals with a point (\1.\2), and no thousands separator",
    r"([0-9]{1,2}:[0-9]{2})": r'a time needs quotes: "\1"',
    r"(?i:true|yes|on)\b": "write true, in lower case",
    r"(?i:false|no|off)\b": 'write false, in lower case; a word needs quotes, as in "off"',
    r"0+([0-9]+)": r"write the number without leading zeros: \1",
    r"(-?)(\.[0-9]+)": r"write a digit before the point: \g<1>0\2",
    r"(-?[0-9.]+) ?(?:[%€$£°]|[a-zA-Z]+\b)": "write a plain number, in the key's unit",
    r"[a-zA-Z]": _SYNTAX["Invalid value"],
    r"(?:#.*)?$": "the value is missing",
}


def _explained(reason: str, text: str) -> str:
    """Turn tomllib's message into the line and a remedy."""
    match = _PLACE.fullmatch(reason)
    if match is None:
        return reason
    lines = (text if match[2] else text.rstrip()).split("\n")
    number = int(match[2] or len(lines))
    line = lines[number - 1].rstrip()
    remedy = next((said for begin, said in _SYNTAX.items() if match[1].startswith(begin)), match[1])
    if not match[2] and match[1] == "Invalid value" and not line.endswith("="):
        remedy = "the file ends before a value or a list is complete"
    before, equals, _ = line[: int(match[3] or len(line))].rpartition("=")
    if equals and not match[1].startswith("Cannot"):
        value = line[len(before) + 1 :].lstrip()[:80]
        for pattern, template in _SPELLINGS.items():
            typed = re.match(pattern, value)
            if typed and not re.match(r"(true|false)\b", value):
                remedy = typed.expand(template)
                break
    shown = next((f"{key} = ..." for key in _SECRETS if key in line), line.strip()[:60])
    return f"line {number}, {shown!r}: {remedy}"


def checked(
    table: Mapping[str, Any], keys: Mapping[str, Any], mistakes: Mistakes, prefix: str = ""
) -> dict[str, Any]:
    """The entries of ``table`` that are right; everything else becomes a mistake."""
    values = {}
    for key, value in table.items():
        if key not in keys:
            mistakes.add(prefix + key[:80], _unknown(key, keys, mistakes if prefix else None))
            continue
        words = _words_of(keys[key])
        try:
            values[key] = msgspec.convert(_in_any_case(value, words), keys[key], strict=True)
        except msgspec.ValidationError as error:
            shown = "..." if key in _SECRETS else value
            mistakes.add(prefix + key, plain(str(error), shown, words))
    return values


def _in_any_case(value: Any, words: Sequence[str]) -> Any:
    """Spell a choice such as ``"INFO"`` as it is listed in ``words``, also inside a list."""
    if isinstance(value, str):
        return next((word for word in words if word.lower() == value.strip().lower()), value)
    if isinstance(value, list) and words:
        return [_in_any_case(each, words) if isinstance(each, str) else each for each in value]
    return value


def _unknown(key: str, keys: Mapping[str, Any], inner: Mistakes | None) -> str:
    """What to say of a key that is not there; ``inner``: it stands in a section."""
    if inner is not None and key in inner.outermost:
        return "there is no such key here: it belongs above the first [section] of the file"
    near = difflib.get_close_matches(key.lower(), keys, 1)
    if near:
        return f"there is no such key here; did you mean {near[0]}?"
    return f"there is no such key here; valid keys: {', '.join(keys)}"


_WORDS = {
    " - at `$": " at `value",
    "`array`": "a list",
    "`object`": "a table",
    "`str`": "text",
    "`int`": "a whole number",
    "`float`": "a number",
    "`float | null`": "a number",
    "`bool | float`": "a number, or false",
    "Invalid enum value True": "expected a number, or false",
    "`bool`": "true or false",
    r"matching regex '^[a-z0-9][a-z0-9.-]*\\Z'": "of lowercase letters, digits, dots and dashes",
    r"matching regex '^[0-9]{1,6}(\\.[0-9]{1,6}){0,3}\\Z'": "like 1.32.0",
    r"matching regex '^[0-9a-f]{128}\\Z'": "of 128 hexadecimal digits",
    r"matching regex '^[0-9a-f]{64}\\Z'": "of 64 hexadecimal digits",
}


def _words_of(kind: Any) -> list[str]:
    """The words that a value may be, or those in it."""
    parts = typing.get_args(kind)
    if typing.get_origin(kind) is Literal:
        return [part for part in parts if isinstance(part, str)]
    return [word for part in parts for word in _words_of(part)]


def plain(reason: str, value: Any, words: Sequence[str] = ()) -> str:
    """What msgspec says is wrong with ``value``, in words for people; ``words``: those that there
    are to choose from."""
    for word, plain in _WORDS.items():
        reason = reason.replace(word, plain)
    if words and reason.startswith("Invalid enum value"):
        return f"{reason.split(maxsplit=4)[3]} is not a valid value; choose from {', '.join(words)}"
    return f"{reason[:1].lower()}{reason[1:]} (found {value!r:.80})"


def checked_peers(texts: Sequence[str], key: str, mistakes: Mistakes) -> tuple[PeerId, ...]:
    """The peer ids in ``texts``; the others become mistakes."""
    peers = []
    for text in texts:
        try:
            peers.append(parse_peer(text))
        except Malformed as error:
            mistakes.add(key, f"{text!r} is not a peer id: {error}")
    return tuple(peers)


def write_file(path: Path, text: str) -> None:
    """Write a small text file (0600), whole and durable, or not at all."""
    try:
        replace_file(path, text.encode())
    except OSError as error:
        raise P2pfleetError(
            f"{path} cannot be written: {error.strerror or error}.",
            remedy_for(error, path) or "Check its name, or choose another folder.",
        ) from error


def quoted(text: str) -> str:
    """``text`` as a TOML string."""
    # JSON escapes a character beyond U+FFFF as two surrogates, which TOML forbids.
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")
