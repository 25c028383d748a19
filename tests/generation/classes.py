"""Generate with SmolLM2 in one numeric class, and check in another.

    PYTHONPATH=PACKAGE:. python -m tests.generation.classes generate|check HALF FOLDER

Generating uses plain onnxruntime on 16 prompts at a time, which takes a sixth of the time and
rounds differently once more. Checking uses the child's own code.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer

from p2pfleet.adapters.inputs import arrays_from_bundle
from p2pfleet.adapters.sandbox.inside.generation.sampling import Sampling, sketch
from p2pfleet.adapters.sandbox.inside.numeric import numeric_class
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.wire.generation import prompt_bundle
from p2pfleet.jobs.submit.generation.trial import SKETCH_TOLERANCE
from p2pfleet.runtime.executor.comparison import verdict
from tests.generation.exports import exported
from tests.generation.test_loop import Loop
from tests.generation.tiny import Plain
from tests.generation.volunteer import answer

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
"""By half of the work."""


def prompts(folder):
    """Return 80 prompts as tokens."""
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    chat = "<|im_start|>user\n{}<|im_end|>\n<|im_start|>assistant\n"
    return [tokenizer.encode(chat.format(task.format(t))).ids for task in TASKS for t in TOPICS]


def generate(plain, batch, samplings):
    """Return the tokens and the sketch for each prompt of ``batch``."""
    width = max(map(len, batch))
    ids = np.array([[0] * (width - len(prompt)) + prompt for prompt in batch])
    mask = np.array([[0] * (width - len(prompt)) + [1] * len(prompt) for prompt in batch])
    past = [np.zeros((len(batch), p.shape[1], 0, p.shape[3]), "f4") for p in plain.past]
    tokens, sketches = [], []
    for position in range(TOKENS):
        feeds = dict(zip((one.name for one in plain.past), past, strict=True))
        places = (mask.cumsum(1) - 1).clip(0)[:, -ids.shape[1] :]
        feeds |= {"input_ids": ids, "attention_mask": mask, "position_ids": places}
        logits, *past = plain.session.run(plain.outputs, feeds)
        rows = logits[:, -1]
        tokens.append([s.choose(row, position) for s, row in zip(samplings, rows, strict=True)])
        sketches.append([sketch(*each) for each in zip(rows, tokens[-1], strict=True)])
        ids, mask = np.array(tokens[-1])[:, None], np.pad(mask, ((0, 0), (0, 1)), constant_values=1)
    return np.array(tokens, np.int32).T, np.array(sketches).swapaxes(0, 1)


def main(step, half, folder):
    model, decoding, file = exported("optimum"), DECODINGS[half], folder / f"half-{half}.npz"
    texts = prompts(model)
    if step == "generate":
        how = decoding.temperature_ppm / 1e6, decoding.top_p_ppm / 1e6, decoding.seed
        plain, samplings = Plain(model / "model.onnx"), [Sampling(*how, n) for n in range(80)]
        parts = [
            generate(plain, texts[n : n + 16], samplings[n : n + 16]) for n in range(0, 80, 16)
        ]
        np.savez(file, *(np.concatenate(part) for part in zip(*parts, strict=True)))
        return {"class": numeric_class().hex()}
    loop, verdicts, largest = Loop((model / "model.onnx").read_bytes(), decoding), [], 0.0
    for number, (tokens, sketched) in enumerate(zip(*np.load(file).values(), strict=True)):
        own = loop(prompt_bundle(texts[number], stream=number), tokens)
        verdicts.append(verdict(answer(tokens, sketched), own, SKETCH_TOLERANCE))
        largest = max(largest, np.abs(arrays_from_bundle(own, 2**20)["sketch"] - sketched).max())
    return {"class": numeric_class().hex(), "verdicts": verdicts, "largest": float(largest)}


if __name__ == "__main__":
    print(json.dumps(main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))))
