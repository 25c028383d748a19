"""Read the names of table files. Commands import this at their start, so it loads no library."""

import re


def uncompressed_name(name: str) -> str:
    """Return a file's name in lower case, without the suffix of a compression that is read."""
    return re.sub(r"\.(gz|zstd?)$", "", name.lower())
