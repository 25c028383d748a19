"""Find the encoding of a text that a user has saved."""

import codecs
import json

UTF_8 = "utf-8-sig"
_USUAL = (
    "utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be", "cp874", "cp932", "cp949", "big5",
    "euc-jp", "iso2022_jp_2", "gb18030", "iso8859-2", "koi8-r", "mac-roman",
    *(f"cp125{n}" for n in range(9)),
)  # fmt: skip
_KANJI = b"\x1b$B"  # in ISO-2022-JP, which has only bytes of ASCII
_TELLING_BYTES = 24
"""With fewer bytes beyond ASCII, a rare code page often fits by chance, and "£5" becomes "μ5"."""


def is_wide(start: bytes) -> bool:
    """Whether a text may be in UTF-16 or UTF-32, by its zero bytes."""
    return 8 * start.count(0) > len(start)


def encoding_of(sample: bytes) -> str | None:
    """Return the codec for a file with these bytes; ``None`` if it is no text.

    Unicode stays exact: for one broken character, chardet would garble all the others.
    """
    if sample.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)):
        return json.detect_encoding(sample)
    plain = len(sample.decode("ascii", "ignore"))
    valid = len(sample.decode("utf-8", "ignore").encode())
    is_iso_2022 = sample.isascii() and _KANJI in sample
    if not (is_wide(sample) or is_iso_2022) and valid - plain >= len(sample) - valid:
        return UTF_8
    import chardet

    among = _USUAL if len(sample) - plain < _TELLING_BYTES else None
    found = chardet.detect(
        sample, prefer_superset=True, compat_names=False, include_encodings=among
    )["encoding"]
    return UTF_8 if found == "utf-8" else found
