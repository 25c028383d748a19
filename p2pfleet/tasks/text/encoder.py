"""Tokenise texts as the model's own tokenizer does, and pad them into batches."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Sequence
from math import isqrt
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from p2pfleet.core.errors import option, usage_error
from p2pfleet.encoding.text import encoding_of
from p2pfleet.extras import require
from p2pfleet.models import ModelSource
from p2pfleet.models.cache import cached
from p2pfleet.system import usable_memory
from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.builder import TRUNCATED, Encoder, Truncated
from p2pfleet.tasks.model_config import ADVICE, interpreting, read_json
from p2pfleet.tasks.pages.documents import PDF, document_format
from p2pfleet.tasks.sources import BadItem, item_file
from p2pfleet.tasks.text.config import GENERIC_TOKENIZERS, tokenizer_spec, transformer_config
from p2pfleet.tasks.text.token_codes import TokenCodes

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph, Value

MAX_CHARACTERS = 1_000_000
DEFAULT_TOKENS = 512
"""The limit of a model that states none."""
USUAL_TOKENS = 2048
"""Attention's memory grows with the square of the length. Any volunteer has enough for so many."""
ATTENTION_SHARE, USUAL_HEADS = 1 / 4, 12
"""By default, two copies of a text's attention scores may take this share of the memory."""
TOKENISED_CHARACTERS = 2**19
"""The tokenizer holds all tokens of a batch, also those that it cuts off."""
UNIT_MULTIPLICATIONS = 5 * 10**9
"""Light models get more than ``UNIT_TOKENS_MIN`` tokens, so that a call outweighs its overhead."""
LARGE_UNIT_MULTIPLICATIONS = 5 * 10**10
UNIT_TOKENS_MIN, UNIT_TOKENS_MAX = 512, 4096
"""With 512 tokens, a layer's activations stay in the processor's cache."""
UNIT_ATTENTION = 4 * 512**2
"""Token pairs per unit: about 150 MiB of attention scores in a model with 12 heads."""

_ROLES = {
    "input_ids": "ids", "attention_mask": "mask", "input_mask": "mask",
    "token_type_ids": "types", "segment_ids": "types", "position_ids": "positions",
}  # fmt: skip
_POSITIONS_FROM_2 = (
    "camembert", "data2vec-text", "ibert", "longformer", "luke", "mpnet", "roberta",
    "roberta-prelayernorm", "xlm-roberta", "xlm-roberta-xl", "xmod",
)  # fmt: skip
# Their classifiers read the last position, padded or not, unless config.json has a pad_token_id.
_DECODERS = (
    "falcon", "gpt2", "gpt_bigcode", "gpt_neo", "gpt_neox", "gptj", "llama", "mistral", "mixtral",
    "openai-gpt", "phi", "phi3", "qwen2", "qwen3",
)  # fmt: skip


class TextEncoder(Encoder):
    """Turns texts into the inputs of ``graph``.

    With ``pairs``, an item is two texts, and ``pairs`` says which of them is truncated. The
    ``prefix`` goes before the first.

    Attributes:
        mask: The graph's attention mask input, if it has one.
        limit: The number of tokens to which texts are truncated.
        chat: A subclass applies the model's chat template.
        tokenizer: The model's tokenizer, without truncation.
    """

    window = 4096
    usual_length = USUAL_TOKENS
    chat = False

    def __init__(
        self,
        graph: Graph,
        source: ModelSource,
        max_tokens: int | None,
        prefix: str = "",
        *,
        pairs: Literal["LongestFirst", "OnlyFirst"] | None = None,
    ) -> None:
        require("tokenizers", "reading texts")
        self.notes: list[str] = []
        self._inputs = _roles(graph)
        self.mask = self._inputs.get("mask")
        self._length = next((v.shape[1] for v in graph.inputs if v.shape[1]), None)
        self._prefix, self._pairs = prefix, pairs
        self._truncated = 0
        self._weights = max(1, graph.weights())
        config, settings = (read_json(source, f"{name}config.json") for name in ("", "tokenizer_"))
        sentence = transformer_config(source, chat=self.chat)
        with interpreting(source, "the tokenizer's configuration"):
            spec = tokenizer_spec(source, config, settings, bool(sentence.get("do_lower_case")))
            self._first_position = 2 if config.get("model_type") in _POSITIONS_FROM_2 else 0
            padding = config.get("pad_token_id"), (spec.get("padding") or {}).get("pad_id"), 0
            self._pad = next(int(one) for one in padding if one is not None and one >= 0)
            self.limit, self._most = self._limits(config, settings, sentence, max_tokens)
            saved = (spec.get("truncation") or {}).get("direction", "right")
            side = "Left" if settings.get("truncation_side", saved).lower() == "left" else "Right"
            self._end, reads_last = _classifier_position(config)
            names = settings.get("model_input_names", ["token_type_ids"])
            self._has_types = "token_type_ids" in names and config.get("type_vocab_size") != 1
            needs_types = self._has_types and (config.get("type_vocab_size") or 0) > 1
        self._pads = self.mask is not None and not reads_last and self._end != self._pad
        if self._length and not self._pads:
            reason = "but no attention mask" if self.mask is None else "and reads the last one"
            raise usage_error(
                f"{graph.name} takes exactly {self._length} tokens {reason}, so padding would "
                "change its results.",
                "Export it with the input attention_mask and a dynamic sequence length.",
            )

        def build(length: int | None) -> Any:
            truncation = {"direction": side, "strategy": pairs or "LongestFirst", "stride": 0}
            found = load_tokenizer(source, spec, length and {**truncation, "max_length": length})
            if settings.get("split_special_tokens"):
                found.encode_special_tokens = True
            return found

        def load(length: int | None) -> Any:
            key = length, pairs, settings, spec
            return cached("tokenizer", key, lambda: build(length), room=3)

        self.tokenizer = load(None)
        empty = self.tokenizer.encode("", "" if pairs else None)
        is_generic = settings.get("tokenizer_class") in GENERIC_TOKENIZERS
        if needs_types and any(empty.type_ids) and "types" not in self._inputs and not is_generic:
            raise usage_error(
                f"{graph.name} tells the texts of a pair apart by token_type_ids, but its ONNX "
                "file lacks that input.",
                "Give the original model's hub name, or export it with token_type_ids.",
            )
        self._special = len(empty.ids)
        self._has_types &= "types" in self._inputs
        with interpreting(source, "the tokenizer's vocabulary"):
            self._codes = TokenCodes.of(
                spec, empty.ids, pairs=bool(pairs), has_types=self._has_types
            )
        self._codes_input = ""
        if self.limit <= self._special:
            raise usage_error(
                f"a limit of {self.limit} tokens leaves no room for text.",
                f"Set {option('max_tokens')} to more than the model's {self._special} special "
                "tokens.",
            )
        # The tokenizer does not say whether it truncated, so the first pass keeps one token more.
        self._probe, self._exact = load(self.limit + 1), load(self.limit)

    def _limits(
        self, config: Any, settings: Any, sentence: Any, asked: int | None
    ) -> tuple[int, int | None]:
        """Return the limit to apply, and the highest one that the model allows."""
        positions = stated_limit(config.get("max_position_embeddings") or config.get("n_positions"))
        self._positions = positions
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
            settings.get("model_max_length", settings.get("max_len"))
        )
        if not stated and not most:
            self.notes.append(f"the model states no length limit; using {DEFAULT_TOKENS} tokens")
            return DEFAULT_TOKENS, None
        heads = stated_limit(config.get("num_attention_heads") or config.get("n_head"))
        scores = int(ATTENTION_SHARE * usable_memory().total) // (2 * 4 * (heads or USUAL_HEADS))
        fitting = max(1, isqrt(scores) // USUAL_TOKENS) * USUAL_TOKENS
        return min(one for one in (stated, most, fitting) if one), most

    def length(self, text: str) -> int:
        """Count the tokens that the model would get for ``text`` if it were not truncated."""
        return len(self.tokenizer.encode(self._prefix + text))

    def prefix_length(self) -> int:
        """Count the tokens that sentence-transformers attributes to the prefix."""
        tokens = self.tokenizer.encode(self._prefix)
        return len(tokens) - int(sum(tokens.special_tokens_mask[-1:]))

    def encode(self, items: Sequence[object]) -> list[Array | BadItem]:
        """Return each item's token ids and type ids as an array [tokens, 2], or its fault."""
        found: dict[int, Array | BadItem] = {}
        texts: dict[int, object] = {}
        size = 0
        for at, item in enumerate(items):
            try:
                first, *second = pair_of(item) if self._pairs else [text_of(item)]
                texts[at] = (self._prefix + first, *second) if second else self._prefix + first
                size += sum(map(len, (first, *second)))
            except BadItem as fault:
                found[at] = fault
            if size >= TOKENISED_CHARACTERS or at == len(items) - 1:
                probes = tokenised(self._probe, list(texts.values()))
                for (place, text), probe in zip(texts.items(), probes, strict=True):
                    found[place] = self._fitted(text, probe)
                texts, size = {}, 0
        return [found[at] for at in range(len(items))]

    def _fitted(self, text: object, tokens: Array | BadItem) -> Array | BadItem:
        if isinstance(tokens, BadItem) or len(tokens) <= self.limit:
            return tokens
        self._truncated += 1
        (cut,) = tokenised(self._exact, [text])
        return cut if isinstance(cut, BadItem) else cut.view(Truncated)

    def rows_per_unit(self, longest: Array, large: bool) -> int:
        """Return how many rows a unit may have if ``longest`` is its longest."""
        length = self._length or len(longest)
        tokens = (LARGE_UNIT_MULTIPLICATIONS if large else UNIT_MULTIPLICATIONS) // self._weights
        tokens = min(max(tokens, UNIT_TOKENS_MIN), UNIT_TOKENS_MAX)
        return max(1, min(tokens // length, UNIT_ATTENTION // length**2))

    def can_join(self, longest: Array, row: Array) -> bool:
        """Whether ``row`` may share a unit with ``longest`` and leave the results unchanged."""
        return (self._pads or len(row) == len(longest)) and self._ends(row) == self._ends(longest)

    def _ends(self, row: Array) -> int:
        return 0 if self._end is None else int((row[:, 0] == self._end).sum())

    def narrow(self, graph: Graph) -> None:
        """Make the finished ``graph`` take token codes, and :meth:`batch` return them."""
        self._codes_input, self._inputs = self._codes.decode(
            graph, self._inputs, self._pad, self._first_position
        )

    def batch(self, rows: Sequence[Array]) -> dict[str, Array]:
        """Pad ``rows`` on the right and return the model's inputs."""
        shape = len(rows), self._length or max(map(len, rows))
        ids, types, mask = np.full(shape, self._pad), np.zeros(shape, int), np.zeros(shape, int)
        for at, row in enumerate(rows):
            ids[at, : len(row)], types[at, : len(row)] = row.T
            mask[at, : len(row)] = 1
        types *= self._has_types
        positions = np.broadcast_to(np.arange(shape[1]) + self._first_position, shape)
        arrays = {"ids": ids, "types": types, "mask": mask, "positions": positions}
        found = {
            value.name: np.ascontiguousarray(arrays[role], value.dtype)
            for role, value in self._inputs.items()
        }
        if self._codes_input:
            found[self._codes_input] = self._codes.encode(ids, types, mask)
        return found

    def warnings(self) -> list[str]:
        """Say how many texts were truncated."""
        if not self._truncated:
            return []
        noun = "pair" if self._pairs == "LongestFirst" else "text"
        texts = f"1 {noun} was" if self._truncated == 1 else f"{self._truncated:,} {noun}s were"
        text = f"{texts} truncated to {self.limit:,} tokens (see the column {TRUNCATED!r})."
        if self._most is not None and self._most > self.limit:
            text += f" The model takes up to {self._most:,}: see {option('max_tokens')}."
        elif self._length == self.limit != self._positions:
            text += " The export fixes that length: export the model with a dynamic one."
        if noun == "text":
            text += f" {option('chunk', True)} gives a row for each part of a long text."
        return [text]


def _classifier_position(config: Any) -> tuple[int | None, bool]:
    """Return the end token at which a classifier pools, and whether it reads the last position.

    BART and T5 take the last end token, and need the same number of them in every row of a batch.
    """
    if "ForSequenceClassification" not in str(config.get("architectures")):
        return None, False
    kind, end = config.get("model_type"), config.get("eos_token_id")
    if config.get("is_encoder_decoder") or kind in ("bart", "mbart", "t5", "mt5"):
        return int((1 if kind in ("t5", "mt5") else 2) if end is None else end), False
    return None, kind == "xlnet" or (kind in _DECODERS and config.get("pad_token_id") is None)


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
        return Tokenizer.from_str(json.dumps({**spec, "padding": None, "truncation": truncation}))
    except Exception as error:  # the library raises plain Exception
        raise usage_error(
            f"the tokenizer of {source.name} cannot be loaded: {error!s:.200}.", ADVICE
        ) from error


def tokenised(tokenizer: Any, texts: Sequence[object], **options: bool) -> list[Array | BadItem]:
    """Return the ids and types of each text or pair, or its fault."""
    try:
        found = tokenizer.encode_batch(texts, **options)
    except Exception as error:  # such as a word outside a vocabulary without an unknown token
        if len(texts) == 1:
            return [BadItem(f"the text cannot be tokenised: {error!s:.200}")]
        return [tokenised(tokenizer, [text], **options)[0] for text in texts]
    rows = (np.array([one.ids, one.type_ids], np.int32).T for one in found)
    return [row if len(row) else BadItem("the text has no tokens") for row in rows]


def read_text_file(path: str | os.PathLike[str], word: str) -> str:
    """Return the text of the file that the option ``word`` names, with Unix line ends."""
    try:
        return re.sub(r"\r\n?", "\n", text_of(Path(path).expanduser()))
    except BadItem as fault:
        raise usage_error(
            f"{option(word)} names {os.fspath(path)!r:.200}, but {fault}.", "Name a text file."
        ) from None


def pair_of(item: object) -> tuple[str, str]:
    """Return two texts. Raises :class:`BadItem` if one is unusable."""
    if not isinstance(item, tuple | list) or len(item) != 2:
        raise BadItem("expected a pair of texts")
    return text_of(item[0]), text_of(item[1])


def text_of(item: object, *, strip: bool = True) -> str:
    """Return a string, or the content of a file. Raises :class:`BadItem` if it is unusable."""
    if isinstance(item, os.PathLike):
        item = _read(Path(item)).strip() if strip else _read(Path(item))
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
    try:
        with item_file(path, 4 * MAX_CHARACTERS):
            data = path.read_bytes()
    except OSError as error:
        raise BadItem(f"the file cannot be read: {error.strerror or error}") from None
    if document_format(data) == PDF:
        raise BadItem("a PDF file is read only by its suffix .pdf, in a folder or a list of paths")
    try:
        text = data.decode(encoding) if (encoding := encoding_of(data)) else "\0"
    except UnicodeDecodeError:
        text = "\0"
    if "\0" in text:
        raise BadItem("the file is no text, or has a broken character; save it as UTF-8")
    return text.replace("\r\n", "\n")
