"""Generate with SmolLM2 in one numeric class, and check in another.

    PYTHONPATH=PACKAGE:. python -m tests.generation.classes generate|check HALF FOLDER

Both use the child's own code, with the builder's export in groups of 32 and Optimum's in groups
of 12.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.wire.generation import draft_of, prompt_bundle, with_draft
from p2pfleet.models.generation.decoder import store_decoder
from p2pfleet.publishing.node.submit.generation.trial import SKETCH_TOLERANCE
from p2pfleet.runtime.executor.comparison import verdict
from p2pfleet.sandbox.inside.numeric import numeric_class
from p2pfleet.tables.inputs import arrays_from_bundle
from tests.generation.exports import exported
from tests.support.generation.groups import Grouped
from tests.weights.conftest import Store

TOKENS = 64
TOPICS = (
    "rainbows", "the Roman Empire", "electric cars", "photosynthesis", "chess", "volcanoes",
    "baking bread", "the moon", "inflation", "honey bees", "jazz", "prime numbers", "glaciers",
    "vaccines", "the printing press", "sorting algorithms",
)  # fmt: skip
TASKS = (
    "Explain {} to a child.", "Write a poem about {}.", "List five facts about {}.",
    "Write a short story that involves {}.", "What do people get wrong about {}?",
)  # fmt: skip
DECODINGS = (Decoding(TOKENS), Decoding(TOKENS, (), 800_000, 900_000, 7))
GROUPS = (("genai", 32), ("optimum", 12))
"""By half of the work."""


def prompts(folder):
    """Return 80 prompts as tokens."""
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    chat = "<|im_start|>user\n{}<|im_end|>\n<|im_start|>assistant\n"
    return [tokenizer.encode(chat.format(task.format(t))).ids for task in TASKS for t in TOPICS]


def main(step, half, folder):
    (kind, size), file = GROUPS[half], folder / f"half-{half}.json"
    path, store = exported(kind) / "model.onnx", Store()
    model, weights, _ = store_decoder(path, store.keep)
    child = Grouped(model, DECODINGS[half], 2**32, b"".join(store[one.cid] for one in weights))
    inputs = [prompt_bundle(text, stream=n) for n, text in enumerate(prompts(path.parent))]
    if step == "generate":
        file.write_text(json.dumps([one.hex() for one in child(inputs, size)]))
        return {"class": numeric_class().hex()}
    theirs = [bytes.fromhex(one) for one in json.loads(file.read_text())]
    own = child([with_draft(one, draft_of(theirs[n]), 2000) for n, one in enumerate(inputs)])
    pairs = list(zip(theirs, own, strict=True))
    sketches = ([arrays_from_bundle(one, 2**20)["sketch"] for one in pair] for pair in pairs)
    return {
        "class": numeric_class().hex(),
        "verdicts": [verdict(*pair, SKETCH_TOLERANCE) for pair in pairs],
        "largest": max(float(np.abs(one - other).max()) for one, other in sketches),
    }


if __name__ == "__main__":
    print(json.dumps(main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))))
