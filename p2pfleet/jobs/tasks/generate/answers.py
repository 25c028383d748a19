"""Decode generated tokens into result columns, and into the lines of an OpenAI batch's output.

The row index of a generation job holds its tokenizer, so results need neither the model's folder
nor the network.
"""

from __future__ import annotations

import base64
import json
import re
import zlib
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from itertools import chain
from typing import Any

import numpy as np

from p2pfleet.adapters.inputs import Array
from p2pfleet.adapters.inputs.row_index import ROW_DATA, ResultColumns, WithData
from p2pfleet.adapters.outputs.misfits import MALFORMED
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.extras import require
from p2pfleet.jobs.tasks.openai_batch import CHAT, PROMPT_TOKENS, Row

ANSWER, FINISH_REASON, COMPLETION_TOKENS = "answer", "finish_reason", "completion_tokens"


def packed_tokenizer(spec: Mapping[str, Any]) -> str:
    """Compress the content of a tokenizer.json for the row index."""
    return base64.b64encode(zlib.compress(json.dumps(spec).encode(), 1)).decode()


class Detokenizer:
    """Turns tokens into text, and finds stop strings in it.

    An answer that ``continues`` a text is decoded after a word. Alone, a SentencePiece tokenizer
    would drop its first space.
    """

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        added = tokenizer.get_added_tokens_decoder().values()
        self._special = names_pattern(one.content for one in added if one.special)

    def decode(self, tokens: Sequence[int], continues: bool, special: bool = False) -> str:
        """Return the text, with special tokens only if ``special``."""
        before, word = self._word if continues else ([], "")
        text: str = self._tokenizer.decode([*before, *tokens], skip_special_tokens=not special)
        return text.removeprefix(word)

    def has(self, stop: str, tokens: Sequence[int], continues: bool) -> bool:
        """Whether the text contains ``stop``. Special tokens count only if ``stop`` has one."""
        return self._before(stop, tokens, continues) is not None

    def cut(
        self, tokens: list[int], stops: Sequence[str], continues: bool
    ) -> tuple[str, int] | None:
        """Return the text before the first stop string, and how many tokens complete that string.

        Later tokens never matter, so the result does not depend on where a volunteer stopped.
        """

        def texts(count: int) -> list[str]:
            found = (self._before(stop, tokens[:count], continues) for stop in stops)
            return [text for text in found if text is not None]

        if not texts(len(tokens)):
            return None
        count = bisect_left(range(len(tokens)), True, key=lambda count: bool(texts(count)))
        return min(texts(count), key=len), count

    def _before(self, stop: str, tokens: Sequence[int], continues: bool) -> str | None:
        special = bool(self._special.search(stop))
        text, found, _ = self.decode(tokens, continues, special).partition(stop)
        if not found:
            return None
        return self._special.sub("", text) if special else text

    @cached_property
    def _word(self) -> tuple[list[int], str]:
        """A token that is a whole word, and its text."""
        tokenizer = self._tokenizer
        usual = (tokenizer.token_to_id(name) for name in ("a</w>", "a"))
        for token in chain(usual, range(tokenizer.get_vocab_size())):
            text = "" if token is None else tokenizer.decode([token])
            # A byte token, such as <0x61>, would merge with the answer's bytes.
            if text.isalnum() and not tokenizer.id_to_token(token).startswith("<"):
                return [token], text
        return [], ""


def names_pattern(names: Iterable[str]) -> re.Pattern[str]:
    """Return a pattern that matches the longest of ``names``."""
    return re.compile("|".join(map(re.escape, sorted(names, key=len, reverse=True))) or "(?!)")


class AnswerDecoder:
    """Decodes answers with the tokenizer in a row index's description of the task.

    ``stop`` and ``continues`` in that description hold for each row whose data does not set them.
    """

    def __init__(self, about: Mapping[str, Any]) -> None:
        require("tokenizers", "reading generated text")
        from tokenizers import Tokenizer

        try:
            spec = zlib.decompress(base64.b64decode(about["tokenizer"]))
            self._tokenizer = Tokenizer.from_buffer(spec)
        except Exception as error:  # the library raises plain Exception
            raise P2pfleetError(
                f"the tokenizer that is stored with the job cannot be loaded: {error!s:.200}.",
                "Save the tokens in a results folder instead: --output DIR",
                ExitCode.DAMAGED,
            ) from error
        self._ends = frozenset(about["end_tokens"])
        self._usual = {"stop": about.get("stop", ()), "continues": about.get("continues", False)}
        self._text = Detokenizer(self._tokenizer)

    def fault(self, answer: Array) -> str:
        """Return why ``answer`` cannot be decoded; empty if it can."""
        if answer.ndim != 1:
            return f"{MALFORMED}: the answer has the shape {list(answer.shape)}"
        tokens = answer.tolist()
        if not tokens:
            return f"{MALFORMED}: the answer has no tokens"
        for token in sorted(set(tokens) - self._ends):
            if not 0 <= token < 2**32 or self._tokenizer.id_to_token(token) is None:
                return f"{MALFORMED}: the tokenizer has no token {token}"
        return ""

    def columns(self, answers: Sequence[Array | WithData]) -> ResultColumns:
        """Return each text without special tokens, why it ended, and its number of tokens."""
        texts: list[str | None] = []
        reasons: list[str | None] = []
        counts: list[int] = []
        for answer in answers:
            value, data = answer if isinstance(answer, WithData) else (answer, "{}")
            tokens, own = value.tolist(), self._usual | json.loads(data)
            ended = not self._ends.isdisjoint(tokens[-1:])
            words = tokens[: len(tokens) - ended]
            cut = self._text.cut(words, own["stop"], own["continues"])
            text, count = cut or (self._text.decode(words, own["continues"]), len(tokens))
            texts.append(text)
            reasons.append("stop" if ended or cut else "length")
            counts.append(count)
        return {
            ANSWER: texts,
            FINISH_REASON: reasons,
            COMPLETION_TOKENS: np.array(counts, np.int64),
        }


def response_body(about: Mapping[str, Any], rows: list[Row], name: str, created: int) -> Row:
    """Return the answers to one request as OpenAI's chat completion or text completion."""
    is_chat = about.get("endpoint", CHAT) == CHAT
    choices = []
    for index, row in enumerate(rows):
        message = {"role": "assistant", "content": row[ANSWER], "refusal": None}
        answer = {"message": message} if is_chat else {"text": row[ANSWER]}
        end = {"logprobs": None, FINISH_REASON: row[FINISH_REASON]}
        choices.append({"index": index, **answer, **end})
    n = json.loads(rows[0][ROW_DATA] or "{}").get("n", about.get("n", 1))
    usage = {
        PROMPT_TOKENS: sum(row[PROMPT_TOKENS] for row in rows[::n]),
        COMPLETION_TOKENS: sum(row[COMPLETION_TOKENS] for row in rows),
    }
    return {
        "id": f"{'chatcmpl' if is_chat else 'cmpl'}-{name}",
        "object": "chat.completion" if is_chat else "text_completion",
        "created": created,
        "model": about["model"],
        "choices": choices,
        "usage": {**usage, "total_tokens": sum(usage.values())},
    }
