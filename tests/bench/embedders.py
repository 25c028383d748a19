"""Embed sentences with MiniLM on one thread, as people would without p2pfleet.

    python -m tests.bench.embedders [serve]

This runs in the peers' environment and imports nothing of p2pfleet. Without ``serve`` it prints the
rate of each library at each size in ``SIZES``; ``EMBEDDERS`` holds the best. Both libraries sort by
length themselves. Rates include tokenising, but not loading the model.
"""

from __future__ import annotations

import itertools
import json
import os
import random
import re
import shutil
import sys
import time
from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from pydoc_data.topics import topics
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

PEERS_PYTHON = Path(__file__).parents[2] / ".cache" / "embedders" / "bin" / "python"
MODEL, ORIGINAL = "Xenova/all-MiniLM-L6-v2", "sentence-transformers/all-MiniLM-L6-v2"
MAX_TOKENS = 512

Embed = Callable[[list[str]], Any]


def sentences(count: int) -> list[str]:
    """Return distinct sentences of the Python language reference, in random order.

    A task computes equal rows once. So after 2,000, they return with their words shuffled.
    """
    text = " ".join(" ".join(topics[name] for name in sorted(topics)).split())
    found = list(
        dict.fromkeys(one for one in re.split(r"(?<=[.?!]) ", text) if 15 < len(one) < 400)
    )
    luck, distinct = random.Random(0), dict[str, str]()
    luck.shuffle(found)
    del found[2000:]
    for at, line in enumerate(itertools.cycle(found)):
        if len(distinct) == count:
            break
        words = line.split()
        text = line if at < len(found) else " ".join(luck.sample(words, len(words)))
        distinct.setdefault(text.lower().replace(" ", ""), text)  # as an uncased tokenizer sees it
    return list(distinct.values())


def _file(name: str) -> str:
    return str(import_module("huggingface_hub").hf_hub_download(MODEL, name))


def plain(tokens: int) -> Embed:
    """Sort by length, and call onnxruntime with its defaults on at most so many padded tokens."""
    runtime = import_module("onnxruntime")
    options = runtime.SessionOptions()
    options.intra_op_num_threads = 1
    session = runtime.InferenceSession(_file("onnx/model.onnx"), options)
    tokenizer = import_module("tokenizers").Tokenizer.from_file(_file("tokenizer.json"))
    tokenizer.no_padding()
    tokenizer.enable_truncation(MAX_TOKENS)

    def embed(texts: list[str]) -> Any:
        rows = [one.ids for one in tokenizer.encode_batch_fast(texts)]
        waiting = sorted(range(len(rows)), key=lambda at: -len(rows[at]))
        vectors = np.empty((len(rows), 384), np.float32)
        while waiting:
            length = len(rows[waiting[0]])
            count = max(1, tokens // length)
            group, waiting = waiting[:count], waiting[count:]
            ids = np.array([rows[at] + [0] * (length - len(rows[at])) for at in group])
            mask = np.sign(ids)
            feeds = {"input_ids": ids, "attention_mask": mask, "token_type_ids": 0 * ids}
            vectors[group] = (mask[:, None].astype(np.float32) @ session.run(None, feeds)[0])[:, 0]
        return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)

    return embed


def fastembed(tokens: int | None) -> Embed:
    """Use the same ONNX file, with ``max_batch_tokens`` or with the library's default."""
    with TemporaryDirectory() as folder:
        for name in ("onnx/model.onnx", "config.json", "tokenizer.json", "tokenizer_config.json"):
            shutil.copy(_file(name), folder)
        more = {} if tokens is None else {"max_batch_tokens": tokens}
        model = import_module("fastembed").TextEmbedding(
            ORIGINAL, cache_dir=folder, specific_model_path=folder, threads=1, **more
        )
    return lambda texts: np.stack(list(model.embed(texts)))


def sentence_transformers(rows: int) -> Embed:
    """Use the original weights in torch, with batches of so many sentences."""
    import_module("torch").set_num_threads(1)
    model = import_module("sentence_transformers").SentenceTransformer(ORIGINAL, device="cpu")
    model.max_seq_length = MAX_TOKENS
    return partial(model.encode, batch_size=rows)


EMBEDDERS: dict[str, Callable[[], Embed]] = {
    "plain onnxruntime": partial(plain, 384),
    "fastembed": partial(fastembed, 384),
    "fastembed with its defaults": partial(fastembed, None),
    "sentence-transformers": partial(sentence_transformers, 16),
}
SIZES: dict[Callable[[int], Embed], tuple[int, ...]] = {
    plain: (256, 384, 512),
    fastembed: (256, 384, 512, 2048),
    sentence_transformers: (4, 8, 16, 32),
}


def _timed(embed: Embed, texts: list[str]) -> tuple[float, Any]:
    began = time.process_time()
    vectors = embed(texts)
    return time.process_time() - began, vectors


def serve() -> None:
    """Answer each line ``[name, texts]`` with ``[CPU seconds, vectors]``."""
    loaded = {name: load() for name, load in EMBEDDERS.items()}
    for embed in loaded.values():
        embed(sentences(20))
    for line in sys.stdin:
        name, texts = json.loads(line)
        seconds, vectors = _timed(loaded[name], texts)
        print(json.dumps([seconds, vectors.tolist()]), flush=True)


def sweep(count: int = 300, rounds: int = 2) -> None:
    """Print the sentences a second of each library at each size, from interleaved rounds."""
    texts = sentences(count)
    for load, sizes in SIZES.items():
        loaded = [load(size) for size in sizes]
        times = [[_timed(embed, texts)[0] for embed in loaded] for _ in range(rounds)]
        for size, seconds in zip(sizes, zip(*times, strict=True), strict=True):
            print(load.__name__, size, f"{count / median(seconds):.1f}", flush=True)


if __name__ == "__main__":
    os.environ |= {"ORT_DISABLE_TELEMETRY": "1", "TOKENIZERS_PARALLELISM": "false"}
    serve() if sys.argv[1:] == ["serve"] else sweep()
