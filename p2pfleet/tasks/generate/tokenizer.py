"""Turn conversations into the tokens of a language model, and read its limits."""

import re
import secrets
from collections.abc import Sequence
from contextlib import suppress
from functools import cache, partial
from itertools import compress
from typing import Any, NamedTuple

from p2pfleet.core.errors import usage_error
from p2pfleet.core.model.decoding import END_TOKENS_MAX
from p2pfleet.extras import require
from p2pfleet.models import ModelSource
from p2pfleet.models.cache import cached
from p2pfleet.models.generation.long_texts import usable_context
from p2pfleet.tasks.generate.answers import names_pattern
from p2pfleet.tasks.generate.pictures.cells import Illustrated, pictures_in
from p2pfleet.tasks.generate.seq2seq import (
    NO_LANGUAGES,
    Languages,
    Seq2Seq,
    is_seq2seq,
    refuse_languages,
)
from p2pfleet.tasks.generate.stops import StopSpeller
from p2pfleet.tasks.masks import Masks
from p2pfleet.tasks.model_config import (
    interpreting,
    packed_tokenizer,
    read_json,
    unpacked_tokenizer,
)
from p2pfleet.tasks.sources import BadItem
from p2pfleet.tasks.text.chat_template import Conversation, named_tokens, read_template
from p2pfleet.tasks.text.config import tokenizer_spec
from p2pfleet.tasks.text.encoder import load_tokenizer, stated_limit

DEFAULT_CONTEXT = 2048


class _Packed(NamedTuple):
    """A tokenizer for the row index. It ``pads`` if it was saved with padding or truncation."""

    text: str
    vocabulary: int
    added: list[dict[str, Any]]
    pads: bool

    @classmethod
    def of(cls, spec: dict[str, Any]) -> _Packed:
        size, added = len(spec["model"].get("vocab", ())), spec["added_tokens"]
        size += sum(one["id"] >= size for one in added)
        pads = bool(spec.get("padding") or spec.get("truncation"))
        return cls(packed_tokenizer(spec), size, added, pads)


class PromptEncoder:
    """The tokenizer and chat template of ``model``. With ``raw`` the template is not used.

    Attributes:
        context: The most tokens that a prompt and its answer may have together.
        end_tokens: The tokens that end an answer.
        packed: The tokenizer, for the row index.
        vocabulary: Its number of tokens.
        template: ``None`` if texts are continued as they are.
        escaped: The number of prompts in which a special token was read as plain text.
        seq2seq: The settings of an encoder-decoder model, whose source a prompt then is.
        speller: Spells stop strings in the model's tokens.
        masks: Compiles schemas and choices for them.
    """

    def __init__(
        self, model: ModelSource, raw: bool, notes: list[str], languages: Languages = NO_LANGUAGES
    ) -> None:
        require("tokenizers", "reading prompts")
        config, generation, genai, settings = (
            read_json(model, f"{name}config.json")
            for name in ("", "generation_", "genai_", "tokenizer_")
        )
        if model.file("tokenizer.json") is None:
            raise usage_error(
                f"{model.name} has no tokenizer.json.",
                "Put the model's tokenizer.json and configuration files beside the ONNX file.",
            )
        self._model = model
        self._spec = cache(partial(tokenizer_spec, model, config, settings, lower=False))
        with interpreting(model, "the tokenizer's configuration"):
            self.packed, self.vocabulary, added, pads = cached(
                "packed tokenizer", (config, settings), lambda: _Packed.of(self._spec()),
                [model.file("tokenizer.json")], stored=_Packed,
            )  # fmt: skip
        self._tokenizer = cached("prompt tokenizer", self.packed, partial(self._load, pads))
        self._mark = secrets.token_hex(16)
        self._end_mark = f"{secrets.token_hex(16)} "
        raw |= (encodes := is_seq2seq(model))
        self.template = None if raw else read_template(model, settings)
        if self.template is None and not raw:
            notes.append(f"{model.name} has no chat template, so it continues each text as it is")
        with interpreting(model, "the configuration"):
            built, text = genai.get("model", {}), config.get("text_config") or config
            limits = (
                built.get("context_length"), text.get("max_position_embeddings"),
                text.get("n_positions"), settings.get("model_max_length"),
            )  # fmt: skip
            context = next(filter(None, map(stated_limit, limits)), None)
            self._special = {one["content"]: one for one in added if one["special"]}
            self._names = names_pattern(self._special)
            named, configs = named_tokens(model, settings), (generation, built, text)
            key = configs, named, self.template and self.template.source, self.packed
            find = partial(self._end_tokens, configs, named.get("eos_token"))
            # Finding them starts the template's process.
            self.end_tokens = cached("end tokens", key, find, stored=tuple[int, ...])
        if context is None:
            notes.append(f"the model states no context length; using {DEFAULT_CONTEXT:,} tokens")
        if not self.end_tokens:
            notes.append("the model states no end token, so every answer runs to its limit")
        self.context = usable_context(model, context or DEFAULT_CONTEXT, notes)
        self.seq2seq = None
        if encodes:
            self.seq2seq = Seq2Seq(model, self._tokenizer, self.context, languages, notes)
        else:
            refuse_languages(model.name, languages)
        self.escaped = 0
        self.speller = StopSpeller(self._tokenizer)
        self.masks = Masks(self._tokenizer, self.end_tokens)
        self._literal: tuple[Any, dict[int, int]] | None = None

    @property
    def continues(self) -> bool:
        """Whether an answer continues the text of its prompt."""
        return self.template is None and self.seq2seq is None

    def _load(self, pads: bool) -> Any:
        """Share the tokenizer that decodes the answers, if it reads prompts as they are."""
        with suppress(Exception):  # the other way explains it
            if not pads and not hasattr(shared := unpacked_tokenizer(self.packed), "compile"):
                return shared
        return load_tokenizer(self._model, self._spec(), None)

    def _end_tokens(self, configs: Sequence[Any], named: str | None) -> tuple[int, ...]:
        """Return the configuration's end tokens, and those that end a turn of a chat.

        A chat model's configuration often still has the end token of its base model.
        """
        stated = (config.get("eos_token_id") for config in configs)
        found: Any = next((one for one in stated if one is not None), [])
        tokens = list(found) if isinstance(found, list) else [found]
        if self.template is not None or not tokens:
            for name in filter(None, (named, self._end_of_turn())):
                if (token := self._tokenizer.token_to_id(name)) not in (None, *tokens):
                    tokens.append(token)
        if len(tokens) > END_TOKENS_MAX or not all(0 <= one < 2**31 for one in tokens):
            raise ValueError(f"eos_token_id must be at most {END_TOKENS_MAX} token ids")
        return tuple(map(int, tokens))

    def _end_of_turn(self) -> str | None:
        """Return the special token with which the template closes a message of the assistant."""
        if self.template is None:
            return None
        talk = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": self._mark}]
        (text,) = self.template.render([Conversation(talk, {})])
        found = self._names.match(str(text).partition(self._mark)[2].lstrip())
        return found[0] if found else None

    def encode(self, conversations: Sequence[Conversation]) -> list[list[int] | BadItem]:
        """Return the tokens of each conversation, or its fault.

        A last message of the assistant is left open, as by transformers' continue_final_message.
        """
        if self.template is None:
            return [
                self._plain(one[0]["content"])
                if [message["role"] for message in one] == ["user"] and not pictures_in(one)
                else BadItem("without a chat template, a prompt is one text of the user")
                for one, _ in conversations
            ]
        hidden = [
            Conversation(list(map(self._hidden, some)), values) for some, values in conversations
        ]
        begun = [one[-1]["role"] == "assistant" for one, _ in hidden]
        for one, _ in compress(hidden, begun):
            one[-1]["content"] += self._end_mark
        texts = [
            self._left_open(text) if is_begun and isinstance(text, str) else text
            for text, is_begun in zip(self.template.render(hidden), begun, strict=True)
        ]
        return [
            text if isinstance(text, BadItem)
            else self._literally(text) if self._mark in text
            else _tokens(self._tokenizer, text)
            for text in texts
        ]  # fmt: skip

    def _plain(self, text: str) -> list[int] | BadItem:
        tokens = _tokens(self._tokenizer, text, add_special_tokens=True)
        if self.seq2seq is None or isinstance(tokens, BadItem):
            return tokens
        return self.seq2seq.tokens(text, tokens)

    def ending(self, tokens: Sequence[int]) -> str:
        """Return the text of the last tokens of a prompt, with special tokens."""
        text: str = self._tokenizer.decode(tokens[-32:], skip_special_tokens=False)
        return text

    def has_token(self, text: str) -> bool:
        """Whether ``text`` is one token of the vocabulary."""
        return self._tokenizer.token_to_id(text) is not None

    def tokens_of(self, text: str) -> list[int]:
        """Return the tokens of a text that is added to a prompt; none if it has none."""
        tokens = _tokens(self._tokenizer, text)
        return [] if isinstance(tokens, BadItem) else tokens

    def _left_open(self, text: str) -> str | BadItem:
        """Cut what follows the last message. A template that trims messages trims this one too."""
        before, found, after = text.rpartition(self._end_mark.strip())
        if not found:
            return BadItem("the chat template drops the assistant's last message")
        return before if after.startswith(" ") else before.rstrip()

    def _hidden(self, message: dict[str, str]) -> dict[str, Any]:
        found: dict[str, Any] = {
            key: text if key == "role" else self._hide(text) for key, text in message.items()
        }
        if isinstance(content := message["content"], Illustrated):
            found["content"] = [
                {"type": "text", "text": self._hide(one)}
                if isinstance(one, str)
                else {"type": "image"}
                for one in content.parts
            ]
        return found

    def _hide(self, text: str) -> str:
        """Disguise the special tokens in a message, to tell them from the template's own."""
        return self._names.sub(lambda name: f"{self._mark}{name[0].encode().hex()}x", text)

    def _literally(self, text: str) -> list[int] | BadItem:
        """Tokenise so that only the template's special tokens count as such.

        They get aliases in a tokenizer that knows no special tokens. Tokenising the pieces between
        them separately would change how some tokenizers treat spaces.
        """
        if self._literal is None:
            from tokenizers import AddedToken

            tokenizer, ids = load_tokenizer(self._model, self._spec(), None), {}
            tokenizer.encode_special_tokens = True
            tokenizer.add_tokens([
                AddedToken(self._alias(name), lstrip=bool(token.get("lstrip")),
                           rstrip=bool(token.get("rstrip")), normalized=False)
                for name, token in self._special.items()
            ])  # fmt: skip
            for name in self._special:
                ids[tokenizer.token_to_id(self._alias(name))] = tokenizer.token_to_id(name)
            self._literal = tokenizer, ids
        tokenizer, ids = self._literal
        text = self._names.sub(lambda name: self._alias(name[0]), text)
        text = re.sub(
            f"{self._mark}((?:[0-9a-f]{{2}})+)x",
            lambda name: bytes.fromhex(name[1]).decode(errors="replace"),
            text,
        )
        tokens = _tokens(tokenizer, text)
        if isinstance(tokens, BadItem):
            return tokens
        if not set(ids.values()).isdisjoint(tokens):
            return BadItem("it contains a special token that the model cannot read as plain text")
        self.escaped += 1
        return [ids.get(token, token) for token in tokens]

    def _alias(self, name: str) -> str:
        return f"{self._mark}y{self._special[name]['id']}y"


def _tokens(tokenizer: Any, text: str, add_special_tokens: bool = False) -> list[int] | BadItem:
    try:
        tokens: list[int] = tokenizer.encode(text, add_special_tokens=add_special_tokens).ids
    except Exception as error:  # the library raises plain Exception
        return BadItem(f"the text cannot be tokenised: {error!s:.200}")
    return tokens or BadItem("the text has no tokens")
