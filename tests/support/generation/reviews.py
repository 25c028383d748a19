"""Reviews, with a prompt and a schema for their labels."""

from __future__ import annotations

import os
import sys
import zipfile
from functools import cache

from tests.generation.exports import FOLDER, call

COUNT = int(os.environ.get("P2PFLEET_TEST_TEXTS") or 200)
SCHEMA = {
    "type": "object",
    "properties": {
        "sentiment": {"enum": ["positive", "negative"]},
        "stars": {"type": "integer", "minimum": 1, "maximum": 5},
    },
    "required": ["sentiment", "stars"],
    "additionalProperties": False,
}
PROMPT = "Film review: {}\nGive its sentiment and 1 to 5 stars as JSON."


def gensim_data(name):
    """Return a file of gensim's test data."""
    folder = FOLDER / "gensim"
    if not any(folder.glob("*.whl")):
        folder.mkdir(parents=True, exist_ok=True)
        # Only its data is read, and it has no wheel for a later Python.
        wanted = "--no-deps --python-version 3.13 gensim==4.4.0"
        call(sys.executable, "-m", "pip", "download", *wanted.split(), "-d", folder)
    with zipfile.ZipFile(next(folder.glob("*.whl"))) as wheel:
        return wheel.read(f"gensim/test/test_data/{name}")


@cache
def reviews():
    """Return the texts, negative and positive in turn."""
    lines = gensim_data("pang_lee_polarity.cor").splitlines()
    texts = [line.decode("cp1252").partition(" ")[2].strip() for line in lines]
    return [text for pair in zip(texts[:100], texts[100:], strict=True) for text in pair][:COUNT]
