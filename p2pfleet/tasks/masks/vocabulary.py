"""Find the bytes that each token adds to a text."""

import json
import re
from typing import Any

from p2pfleet.core.errors import usage_error

_PRINTED = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
_BYTE_OF = {chr(byte): byte for byte in _PRINTED} | {
    chr(256 + n): byte for n, byte in enumerate(sorted(set(range(256)) - {*_PRINTED}))
}
"""The alphabet of byte-level BPE."""
_BYTE_TOKEN = re.compile("<0x([0-9A-Fa-f]{2})>")
_STEPS = {"ByteLevel", "Metaspace", "Replace", "ByteFallback", "Fuse", "Strip"}


def token_bytes(tokenizer: Any) -> list[bytes]:
    """Return the bytes of each token; none for a special token or a marker such as ``<think>``.

    Raises:
        P2pfleetError: The tokenizer's text is not the concatenation of its tokens.
    """
    decoder = json.loads(tokenizer.decoder.__getstate__()) if tokenizer.decoder else {}
    steps = decoder.get("decoders", [decoder])
    kinds = [step.get("type", "none") for step in steps]
    # Before Fuse, Strip would act on every token.
    unfused = kinds[: kinds.index("Fuse")] if "Fuse" in kinds else kinds
    regex = any("Regex" in step.get("pattern", ()) for step in steps)
    if not _STEPS.issuperset(kinds) or "Strip" in unfused or regex:
        raise usage_error(
            f"answers cannot be constrained with this tokenizer (decoder: {', '.join(kinds)}).",
            "Use a model with a byte-level BPE or a SentencePiece tokenizer.",
        )
    replaced = [(one["pattern"]["String"], one["content"]) for one in steps if "pattern" in one]
    replaced += [(one["replacement"], " ") for one in steps if "replacement" in one]
    byte_level, fallback = "ByteLevel" in kinds, "ByteFallback" in kinds

    def spelled(name: str) -> bytes:
        if fallback and (byte := _BYTE_TOKEN.fullmatch(name)):
            return bytes.fromhex(byte[1])
        for old, new in replaced:
            name = name.replace(old, new)
        try:
            return bytes(map(_BYTE_OF.__getitem__, name)) if byte_level else name.encode()
        except KeyError:  # an added token
            return name.encode()

    names = tokenizer.get_vocab()
    found = [b""] * (max(names.values()) + 1)
    for name, token in names.items():
        found[token] = spelled(name)
    for token, added in tokenizer.get_added_tokens_decoder().items():
        if added.special or (added.content.startswith("<") and len(found[token]) > 1):
            found[token] = b""
    return found
