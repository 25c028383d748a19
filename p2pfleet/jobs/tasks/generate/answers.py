"""Decode generated tokens into result columns, and into the lines of an OpenAI batch's output.

The row index of a generation job holds its tokenizer, so results need neither the model's folder
nor the network.
"""

from __future__ import annotations

import base64
import hashlib
import json
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from p2pfleet.adapters.inputs import Array
from p2pfleet.adapters.inputs.misfits import MALFORMED
from p2pfleet.adapters.inputs.row_index import ResultColumns
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.extras import require

CUSTOM_ID, PROMPT_TOKENS = "custom_id", "prompt_tokens"
ANSWER, FINISH_REASON, COMPLETION_TOKENS = "answer", "finish_reason", "completion_tokens"


def packed_tokenizer(spec: Mapping[str, Any]) -> str:
    """Compress the content of a tokenizer.json for the row index."""
    return base64.b64encode(zlib.compress(json.dumps(spec).encode(), 1)).decode()


class AnswerDecoder:
    """Decodes answers with the tokenizer in a row index's description of the task."""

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

    def columns(self, answers: Sequence[Array]) -> ResultColumns:
        """Return each text without special tokens, why it ended, and its number of tokens."""
        texts: list[str | None] = []
        reasons: list[str | None] = []
        for tokens in (answer.tolist() for answer in answers):
            stopped = not self._ends.isdisjoint(tokens[-1:])
            texts.append(self._tokenizer.decode(tokens[: len(tokens) - stopped]))
            reasons.append("stop" if stopped else "length")
        counts = np.fromiter(map(len, answers), np.int64)
        return {ANSWER: texts, FINISH_REASON: reasons, COMPLETION_TOKENS: counts}


def batch_line(model: str, number: int, row: Mapping[str, Any], created: int) -> dict[str, Any]:
    """Return row ``number`` as OpenAI's Batch API writes it. ``created`` is a Unix time."""
    name = hashlib.sha256(f"{created} {number}".encode()).hexdigest()[:24]
    line = {"id": f"batch_req_{name}", CUSTOM_ID: row[CUSTOM_ID], "response": None, "error": None}
    if row["error"] is not None:
        code = "invalid_request" if row[PROMPT_TOKENS] is None else "request_failed"
        line["error"] = {"code": code, "message": row["error"]}
    else:
        usage = {key: row[key] for key in (PROMPT_TOKENS, COMPLETION_TOKENS)}
        message = {"role": "assistant", "content": row[ANSWER], "refusal": None}
        choice = {
            "index": 0,
            "message": message,
            "logprobs": None,
            FINISH_REASON: row[FINISH_REASON],
        }
        body = {
            "id": f"chatcmpl-{name}",
            "object": "chat.completion",
            "created": created,
            "model": model,
            "choices": [choice],
            "usage": {**usage, "total_tokens": sum(usage.values())},
        }
        line["response"] = {"status_code": 200, "request_id": f"req_{name}", "body": body}
    return line
