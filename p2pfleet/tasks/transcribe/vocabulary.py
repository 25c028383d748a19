"""Turn the user's names and terms into Whisper's prompt, and recognise their echo."""

import os
import re
import unicodedata
from collections.abc import Iterable, Mapping
from typing import Any

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tasks.text.encoder import read_text_file

ECHO_TERMS = 3
"""A text that is only so many terms, in the order of the list, is taken for its echo."""

_SEPARATORS = "[,;\n\uff0c\u3001\u060c]"


def vocabulary_text(given: object) -> str:
    """Return a text, a file's lines or a list's terms as one line. Raises ``P2pfleetError``."""
    names_file = isinstance(given, str) and re.fullmatch(r"(?i)[^,\n]+\.(txt|csv)", given)
    if isinstance(given, str | os.PathLike):
        is_file = names_file or isinstance(given, os.PathLike) or os.path.isfile(given)
        given = (read_text_file(given, "vocabulary") if is_file else str(given)).splitlines()
    terms: list[Any] = list(given) if isinstance(given, Iterable) else [given]
    if not all(isinstance(one, str) for one in terms):
        raise usage_error(
            f"{option('vocabulary')} cannot be {given!r:.80}.",
            "Give a text, a list of texts, or the path of a file with a term on each line.",
        )
    text = ", ".join(filter(None, (" ".join(one.split()).strip(' ,;"') for one in terms)))
    if re.search("[\0\ud800-\udfff]", text):
        raise usage_error(f"{option('vocabulary')} is not valid text.", "Save it in a UTF-8 file.")
    return unicodedata.normalize("NFC", text)


def prompt_tokens(text: str, tokenizer: Any, settings: Mapping[str, Any]) -> list[int]:
    """Return what the model reads before the language. Raises :class:`P2pfleetError`."""
    if not text:
        return [settings["start"]]
    tokens = tokenizer.encode(f" {text}", add_special_tokens=False).ids
    if len(tokens) > (most := settings["positions"] // 2 - 1):
        raise usage_error(
            f"{option('vocabulary')} has {len(tokens):,} tokens; the model takes {most}.",
            "Keep only the names and terms that it gets wrong.",
        )
    if special := [one for one in tokens if one >= settings["end"]]:
        raise usage_error(
            f"{option('vocabulary')} has the control token {tokenizer.id_to_token(special[0])}.",
            "Remove it.",
        )
    return [settings["previous"], *tokens, settings["start"]]


def letters(text: str) -> str:
    """Return a text without case, spaces and punctuation."""
    return "".join(one for one in text.casefold() if unicodedata.category(one)[0] in "LMN")


def is_echo(text: str, vocabulary: str, is_speech: bool) -> bool:
    """Whether a text recites the vocabulary; or has any term, where no speech was detected."""
    said, terms = letters(text), filter(None, map(letters, re.split(_SEPARATORS, vocabulary)))
    is_part, count = said in letters(vocabulary), sum(term in said for term in terms)
    return (is_part and count >= ECHO_TERMS) if is_speech else (is_part or count > 0)
