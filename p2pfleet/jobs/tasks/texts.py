"""Tokenise texts as the model's own tokenizer does, and pad them into batches."""

from __future__ import annotations

import codecs
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.adapters.inputs import Array
from p2pfleet.adapters.models import ModelSource
from p2pfleet.core.errors import option, usage_error
from p2pfleet.extras import require
from p2pfleet.jobs.tasks.builder import Encoder
from p2pfleet.jobs.tasks.model_config import ADVICE, interpreting, read_json
from p2pfleet.jobs.tasks.sources import BadItem, check_item_file

if TYPE_CHECKING:
    from p2pfleet.jobs.tasks.graph import Graph, Value

MAX_CHARACTERS = 1_000_000
DEFAULT_TOKENS = 512
"""The limit of a model that states none."""
DEFAULT_MAX_TOKENS = 2048
"""Attention's memory grows with the square of the length: longer texts need ``--max-tokens``."""
UNIT_MULTIPLICATIONS = 5 * 10**9
"""Light models get more than ``UNIT_TOKENS_MIN`` tokens, so that a call outweighs its overhead."""
LARGE_UNIT_MULTIPLICATIONS = 5 * 10**10
UNIT_TOKENS_MIN, UNIT_TOKENS_MAX = 512, 4096
"""With 512 tokens, a layer's activations stay in the processor's cache (``docs/tasks.md``)."""
UNIT_ATTENTION = 4 * 512**2
"""Token pairs per unit: about 150 MiB of attention scores in a model with 12 heads."""

_ROLES = {
    "input_ids": "ids", "attention_mask": "mask", "input_mask": "mask",
    "token_type_ids": "types", "segment_ids": "types", "position_ids": "positions",
}  # fmt: skip
_POSITIONS_FROM_2 = ("roberta", "xlm-roberta", "camembert", "mpnet")
_WORDPIECE = ("bert", "distilbert", "electra", "mobilebert")


class TextEncoder(Encoder):
    """Turns texts into the inputs of ``graph``.

    Attributes:
        mask: The graph's attention mask input, if it has one.
        limit: The number of tokens to which texts are truncated.
    """

    window = 4096

    def __init__(
        self, graph: Graph, source: ModelSource, max_tokens: int | None, prefix: str = ""
    ) -> None:
        require("tokenizers", "reading texts")
        self.notes: list[str] = []
        self._inputs = _roles(graph)
        self.mask = self._inputs.get("mask")
        self._length = next((v.shape[1] for v in graph.inputs if v.shape[1]), None)
        if self._length and self.mask is None:
            raise usage_error(
                f"{graph.name} takes exactly {self._length} tokens but no attention mask, so "
                "padding would change its results.",
                "Export it with the input attention_mask, or with a dynamic sequence length.",
            )
        self._prefix = prefix
        self._truncated = 0
        self._weights = max(1, graph.weights())
        config, settings, sentence = (
            read_json(source, f"{name}config.json") for name in ("", "tokenizer_", "sentence_bert_")
        )
        with interpreting(source, "the tokenizer's configuration"):
            spec = read_json(source, "tokenizer.json") or _wordpiece(source, config, settings)
            self._first_position = 2 if config.get("model_type") in _POSITIONS_FROM_2 else 0
            self._lower = bool(sentence.get("do_lower_case"))
            padding = config.get("pad_token_id"), (spec.get("padding") or {}).get("pad_id"), 0
            self._pad = next(int(one) for one in padding if one is not None and one >= 0)
            self.limit, self._most = self._limits(config, settings, sentence, max_tokens)
            side = "Left" if settings.get("truncation_side") == "left" else "Right"
        self._special = len(load_tokenizer(source, spec, None).encode("").ids)
        if self.limit <= self._special:
            raise usage_error(
                f"a limit of {self.limit} tokens leaves no room for text.",
                f"Set {option('max_tokens')} to more than the model's {self._special} special "
                "tokens.",
            )
        # The tokenizer does not say whether it truncated, so the first pass keeps one token more.
        self._probe, self._exact = (
            load_tokenizer(source, spec, {
                "max_length": length, "direction": side, "strategy": "LongestFirst", "stride": 0,
            })
            for length in (self.limit + 1, self.limit)
        )  # fmt: skip

    def _limits(
        self, config: Any, settings: Any, sentence: Any, asked: int | None
    ) -> tuple[int, int | None]:
        """Return the limit to apply, and the highest one that the model allows."""
        positions = stated_limit(config.get("max_position_embeddings") or config.get("n_positions"))
        bounds = positions and positions - self._first_position, self._length
        most = min((bound for bound in bounds if bound), default=None)
        if asked is not None:
            if most is not None and asked > most:
                raise usage_error(
                    f"{option('max_tokens')} is {asked}, but the model takes at most {most} "
                    "tokens.",
                    f"Give {most} or less.",
                )
            return int(asked), most
        stated = stated_limit(sentence.get("max_seq_length")) or stated_limit(
            settings.get("model_max_length")
        )
        if not stated and not most:
            self.notes.append(f"the model states no length limit; using {DEFAULT_TOKENS} tokens")
            return DEFAULT_TOKENS, None
        return min(one for one in (stated, most, DEFAULT_MAX_TOKENS) if one), most

    def encode(self, items: Sequence[object]) -> list[Array | BadItem]:
        """Return each item's token ids and type ids as an array [tokens, 2], or its fault."""
        found: dict[int, Array | BadItem] = {}
        texts: dict[int, str] = {}
        for at, item in enumerate(items):
            try:
                text = self._prefix + text_of(item)
                texts[at] = text.lower() if self._lower else text
            except BadItem as fault:
                found[at] = fault
        for at, tokens in zip(texts, _encode(self._probe, list(texts.values())), strict=True):
            if not isinstance(tokens, BadItem) and len(tokens) > self.limit:
                self._truncated += 1
                found[at] = _encode(self._exact, [texts[at]])[0]
            else:
                found[at] = tokens
        return [found[at] for at in range(len(items))]

    def rows_per_unit(self, longest: Array, large: bool) -> int:
        """Return how many rows a unit may have if ``longest`` is its longest."""
        length = self._length or len(longest)
        tokens = (LARGE_UNIT_MULTIPLICATIONS if large else UNIT_MULTIPLICATIONS) // self._weights
        tokens = min(max(tokens, UNIT_TOKENS_MIN), UNIT_TOKENS_MAX)
        return max(1, min(tokens // length, UNIT_ATTENTION // length**2))

    def can_join(self, longest: Array, row: Array) -> bool:
        """Whether ``row`` may share a unit with ``longest``: without a mask, nothing is padded."""
        return self.mask is not None or len(row) == len(longest)

    def batch(self, rows: Sequence[Array]) -> dict[str, Array]:
        """Pad ``rows`` on the right and return the model's inputs."""
        shape = len(rows), self._length or max(map(len, rows))
        ids, types, mask = np.full(shape, self._pad), np.zeros(shape, int), np.zeros(shape, int)
        for at, row in enumerate(rows):
            ids[at, : len(row)], types[at, : len(row)] = row.T
            mask[at, : len(row)] = 1
        positions = np.broadcast_to(np.arange(shape[1]) + self._first_position, shape)
        arrays = {"ids": ids, "types": types, "mask": mask, "positions": positions}
        return {
            value.name: np.ascontiguousarray(arrays[role], value.dtype)
            for role, value in self._inputs.items()
        }

    def warnings(self) -> list[str]:
        """Say how many texts were truncated."""
        if not self._truncated:
            return []
        texts = "1 text was" if self._truncated == 1 else f"{self._truncated:,} texts were"
        text = f"{texts} truncated to {self.limit:,} tokens."
        if self._most is not None and self._most > self.limit:
            text += f" The model takes up to {self._most:,}: see {option('max_tokens')}."
        elif self._length == self.limit:
            text += " The export fixes that length: export the model with a dynamic one."
        return [text]


def _roles(graph: Graph) -> dict[str, Value]:
    """Map what each input holds to that input."""
    inputs = graph.inputs
    if len(inputs) == 1 and inputs[0].dtype.kind in "iu":
        roles = {"ids": inputs[0]}
    else:
        roles = {_ROLES[one.name]: one for one in inputs if one.name in _ROLES}
    if "ids" not in roles or len(roles) < len(inputs) or any(len(v.shape) != 2 for v in inputs):
        raise usage_error(
            f"{graph.name} is not a text encoder: its inputs are {inputs}.",
            "Use an export that takes input_ids [batch, tokens] and at most attention_mask, "
            "token_type_ids and position_ids, without a key-value cache.",
        )
    return roles


def stated_limit(value: Any) -> int | None:
    """Return a stated limit. Tokenizers without one state 1e30, and some models -1."""
    return int(value) if value is not None and 0 < value < 10**7 else None


def load_tokenizer(source: ModelSource, spec: dict[str, Any], truncation: Any) -> Any:
    """Build the tokenizer without the padding and truncation that were saved with it."""
    from tokenizers import Tokenizer

    try:
        found = Tokenizer.from_str(json.dumps({**spec, "padding": None, "truncation": truncation}))
        # Since tokenizers 1.0, only a compiled tokenizer encodes. Users may have it installed.
        return found.compile() if hasattr(found, "compile") else found
    except Exception as error:  # the library raises plain Exception
        raise usage_error(
            f"the tokenizer of {source.name} cannot be loaded: {error!s:.200}.", ADVICE
        ) from error


def _wordpiece(source: ModelSource, config: Any, settings: Any) -> dict[str, Any]:
    """Describe the tokenizer of a BERT model that has only ``vocab.txt``, as older ones do."""
    path = source.file("vocab.txt")
    is_bert = config.get("model_type") in _WORDPIECE and settings.get("tokenizer_class") in (
        None, *(f"{name}Tokenizer{fast}" for fast in ("", "Fast")
                for name in ("Bert", "DistilBert", "Electra", "MobileBert")),
    )  # fmt: skip
    if path is None or not is_bert:
        raise usage_error(
            f"{source.name} has no tokenizer.json.",
            "Put the model's tokenizer.json beside the ONNX file; in transformers, "
            "tokenizer.save_pretrained(folder) writes it.",
        )
    words = path.read_text("utf-8").removesuffix("\n").split("\n")
    vocabulary = {word: number for number, word in enumerate(words)}
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    return {
        "version": "1.0",
        "added_tokens": [
            {"id": vocabulary[word], "content": word, "special": True, **flags}
            for word in ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]")
        ],
        "normalizer": {
            "type": "BertNormalizer",
            "clean_text": True,
            "handle_chinese_chars": settings.get("tokenize_chinese_chars", True),
            "strip_accents": settings.get("strip_accents"),
            "lowercase": settings.get("do_lower_case", True),
        },
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "post_processor": {
            "type": "BertProcessing",
            "cls": ["[CLS]", vocabulary["[CLS]"]],
            "sep": ["[SEP]", vocabulary["[SEP]"]],
        },
        "decoder": None,
        "model": {
            "type": "WordPiece",
            "unk_token": "[UNK]",
            "continuing_subword_prefix": "##",
            "max_input_chars_per_word": 100,
            "vocab": vocabulary,
        },
    }


def _encode(tokenizer: Any, texts: list[str]) -> list[Array | BadItem]:
    try:
        found = tokenizer.encode_batch(texts)
    except Exception as error:  # such as a word outside a vocabulary without an unknown token
        if len(texts) == 1:
            return [BadItem(f"the text cannot be tokenised: {error!s:.200}")]
        return [_encode(tokenizer, [text])[0] for text in texts]
    rows = (np.array([one.ids, one.type_ids], np.int32).T for one in found)
    return [row if len(row) else BadItem("the text has no tokens") for row in rows]


def text_of(item: object) -> str:
    """Return a string, or the content of a file. Raises :class:`BadItem` if it is unusable."""
    if isinstance(item, os.PathLike):
        item = _read(Path(item))
    if not isinstance(item, str):
        raise BadItem(f"expected a text, not a value of type {type(item).__name__}")
    if len(item) > MAX_CHARACTERS:
        raise BadItem(f"the text has {len(item):,} characters; the limit is {MAX_CHARACTERS:,}")
    if not item.strip():
        raise BadItem("the text is empty")
    try:
        item.encode()
    except UnicodeEncodeError:
        raise BadItem("the text is not valid Unicode") from None
    return item


def _read(path: Path) -> str:
    check_item_file(path, 4 * MAX_CHARACTERS)
    try:
        data = path.read_bytes()
        if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            text = data.decode("utf-16")
        else:
            try:
                text = data.decode("utf-8-sig")
            except UnicodeDecodeError:
                text = data.decode("cp1252")
    except OSError as error:
        raise BadItem(f"the file cannot be read: {error.strerror or error}") from None
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        raise BadItem("the file is not text in UTF-8, UTF-16 or Windows-1252")
    return text.replace("\r\n", "\n").strip()
