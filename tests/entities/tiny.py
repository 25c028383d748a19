"""A token classifier that looks up each token's label, with tokenizers of three kinds."""

from __future__ import annotations

import csv
from pathlib import Path

import numpy as np
from onnx import TensorProto
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, processors

from tests.support.e2e.liars import table, with_a_liar
from tests.tasks.tiny import _save, info, node, write

LABELS = ["O", "B-PER", "I-PER", "B-LOC", "I-LOC"]
TAGS = {
    "Ann": "B-PER", "Lee": "I-PER", "José": "B-PER", "Jose": "B-PER", "Must": "B-PER",
    "erman": "B-LOC", "Paris": "B-LOC", "New": "B-LOC", "York": "I-LOC", "北": "B-LOC",
    "京": "I-LOC",
}  # fmt: skip
TIED = [f"t{number}" for number in range(300)]
"""For these words, B-PER and B-LOC differ only by rounding."""
PLAIN = ["in", "met", "saw", "and", ".", ",", "n", "在", "住", "bad"]
SPECIAL = ["[PAD]", "[UNK]", "[CLS]", "[SEP]"]


def tokenizer(kind: str) -> Tokenizer:
    """Return one like that of BERT (``wordpiece``), XLM-R (``unigram``) or RoBERTa (``bytes``)."""
    words = [*TAGS, *PLAIN, *TIED]
    if kind == "unigram":
        pieces = [*SPECIAL, "▁", *words, *(f"▁{word}" for word in words if word != "北")]
        found = Tokenizer(models.Unigram([(piece, -1.0) for piece in pieces], 1))
        found.normalizer, found.pre_tokenizer = normalizers.NFC(), pre_tokenizers.Metaspace()
    elif kind == "bytes":
        ascii_words = [space + word for word in words if word.isascii() for space in ("", "Ġ")]
        pieces = dict.fromkeys([*SPECIAL, *sorted(pre_tokenizers.ByteLevel.alphabet())])
        merges = [
            (word[:end], word[end])
            for word in sorted(ascii_words, reverse=True)
            for end in range(1, len(word))
        ]
        pieces |= dict.fromkeys(map("".join, merges))
        vocabulary = {piece: at for at, piece in enumerate(pieces)}
        found = Tokenizer(models.BPE(vocabulary, list(dict.fromkeys(merges))))
        found.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    else:
        pieces = [*SPECIAL, *words, "##erman", "##n"]
        found = Tokenizer(models.WordPiece({piece: at for at, piece in enumerate(pieces)}))
        found.normalizer = normalizers.BertNormalizer(lowercase=False, strip_accents=True)
        found.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    found.post_processor = processors.BertProcessing(("[SEP]", 3), ("[CLS]", 2))
    return found


def tagger(
    folder: Path,
    kind: str = "wordpiece",
    *,
    tags: dict[str, str] = TAGS,
    labels: list[str] = LABELS,
    opset: int = 17,
    shape: tuple[int | str, int | str] = ("batch", "tokens"),
) -> Path:
    """Write a model that labels the tokens in ``tags``, and gives NaN for "bad"."""
    words, random = tokenizer(kind), np.random.default_rng(0)
    table = np.zeros((words.get_vocab_size(), len(labels)), np.float32)
    for piece, number in words.get_vocab().items():
        word = piece.lstrip("#▁Ġ") or piece
        best = [1, 3] if word in TIED and labels is LABELS else labels.index(tags.get(word, "O"))
        table[number, best] = np.nan if word == "bad" else 6
    # Processors round this product differently. All labels get nearly the same from it.
    vectors = random.normal(size=(len(table), 64)).astype(np.float32)
    weights = random.normal(size=(64, 1)) * (1 + random.normal(0, 1e-7, (64, len(labels))))
    nodes = [
        node("Gather", ["table", "input_ids"], ["own"]),
        node("Gather", ["vectors", "input_ids"], ["vector"]),
        node("MatMul", ["vector", "weights"], ["common"]),
        node("Add", ["own", "common"], ["logits"]),
    ]
    inputs = [info(name, TensorProto.INT64, shape) for name in ("input_ids", "attention_mask")]
    outputs = [info("logits", TensorProto.FLOAT, [*shape, len(labels)])]
    arrays = {"table": table, "vectors": vectors, "weights": weights.astype(np.float32)}
    _save(folder, opset, nodes, inputs, outputs, **arrays)
    words.save(str(folder / "tokenizer.json"))
    config = {"max_position_embeddings": 64, "id2label": dict(enumerate(labels))}
    return write(folder, {"config.json": config})


def write_table(path, texts):
    with Path(path).open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([("id", "text"), *enumerate(texts)])
    return path


def among_liars(folder, packages, model, source, *options):
    words = "entities", model, source, "--column", "text", "--output", folder / "out.csv"
    with_a_liar(folder, packages, (*words, *options), folder / "out.csv")
    return table(folder / "out.csv")
