"""Put a query and a passage into a reranker's chat template, as sentence-transformers does."""

from __future__ import annotations

from collections.abc import Sequence
from os.path import commonprefix
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.extras import require
from p2pfleet.models import ModelSource
from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.builder import Truncated
from p2pfleet.tasks.model_config import ADVICE, read_json
from p2pfleet.tasks.sources import BadItem
from p2pfleet.tasks.text.chat_template import (
    ChatTemplate,
    Conversation,
    named_tokens,
    read_template,
)
from p2pfleet.tasks.text.config import transformer_config
from p2pfleet.tasks.text.encoder import TextEncoder, pair_of, tokenised

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph


def takes_messages(source: ModelSource) -> bool:
    """Whether a reranker reads each pair as a conversation."""
    return "message" in transformer_config(source, chat=True).get("modality_config", ())


class PairTemplate:
    """A reranker's chat template. Raises :class:`P2pfleetError` unless it shows both texts."""

    def __init__(self, source: ModelSource, instruction: str = "") -> None:
        require("jinja2", "a chat template")
        settings = read_json(source, "tokenizer_config.json")
        sentence = transformer_config(source, chat=True)
        if (own := read_template(source, settings)) is None:
            raise usage_error(f"{source.name} has no chat_template.jinja.", ADVICE)
        opens_turn = bool(sentence.get("processing_kwargs"))  # it can set nothing else
        text = f"{{% set add_generation_prompt = {opens_turn} %}}\n{own.source}"
        self._template = ChatTemplate(source.name, text, named_tokens(source, settings))
        self._instruction = [("system", instruction)] if instruction else []
        self._is_flat = sentence["modality_config"]["message"]["format"] == "flat"
        probes = self.render([("0", "0"), ("1", "0"), ("0", "1")])
        if len({one for one in probes if isinstance(one, str)}) < len(probes):
            raise usage_error(
                f"the chat template of {source.name} leaves out the query or the passage.",
                "Use a reranker whose template has the roles 'query' and 'document'.",
            )

    def render(self, pairs: Sequence[tuple[str, str]]) -> list[str | BadItem]:
        """Return each pair as the model reads it, or its fault."""

        def message(role: str, text: str) -> dict[str, Any]:
            parts = [{"type": "text", "text": text}]
            return {"role": role, "content": text if self._is_flat else parts}

        chats = ([*self._instruction, ("query", one), ("document", two)] for one, two in pairs)
        try:
            return self._template.render(
                [Conversation([message(*one) for one in chat], {}) for chat in chats]
            )
        except P2pfleetError as error:  # whose advice is for generate
            raise usage_error(error.message, "Use another model.") from error


class ChatPairEncoder(TextEncoder):
    """Encodes pairs. Truncation keeps the template's end, at which the model gives its score."""

    chat = True

    def __init__(
        self, graph: Graph, source: ModelSource, max_tokens: int | None, instruction: str
    ) -> None:
        super().__init__(graph, source, max_tokens, pairs="LongestFirst")
        self._template = PairTemplate(source, instruction)
        rows = self._tokens([("0", "0"), ("1 2 3 4", "1 2 3 4")])
        ends = [row[::-1, 0].tolist() for row in rows if not isinstance(row, BadItem)]
        self._suffix = len(commonprefix(ends))  # noqa: RUF071
        if ends and len(ends[0]) > self.limit:
            raise usage_error(
                f"a limit of {self.limit} tokens leaves no room for text.",
                f"Set {option('max_tokens')} to more than the {len(ends[0])} tokens of the "
                "model's chat template.",
            )

    def encode(self, items: Sequence[object]) -> list[Array | BadItem]:
        """Return each pair's tokens, or its fault."""
        found: dict[int, Array | BadItem] = {}
        pairs: dict[int, tuple[str, str]] = {}
        for at, item in enumerate(items):
            try:
                pairs[at] = pair_of(item)
            except BadItem as fault:
                found[at] = fault
        found.update(zip(pairs, self._tokens(list(pairs.values())), strict=True))
        rows = {at: row for at, row in found.items() if not isinstance(row, BadItem)}
        long = [at for at, row in rows.items() if len(row) > self.limit]
        for at, least in zip(long, self._tokens([(pairs[at][0], "0") for at in long]), strict=True):
            if isinstance(least, BadItem) or len(least) > self.limit:
                reason = f"the query leaves no room for the passage within {self.limit:,} tokens"
                found[at] = BadItem(reason)
            else:
                self._truncated += 1
                cut = slice(self.limit - self._suffix, len(rows[at]) - self._suffix)
                found[at] = np.delete(rows[at], cut, axis=0).view(Truncated)
        return [found[at] for at in range(len(items))]

    def _tokens(self, pairs: Sequence[tuple[str, str]]) -> list[Array | BadItem]:
        texts = self._template.render(pairs)
        good = [one for one in texts if isinstance(one, str)]
        rows = iter(tokenised(self.tokenizer, good, add_special_tokens=False))
        return [next(rows) if isinstance(one, str) else one for one in texts]
