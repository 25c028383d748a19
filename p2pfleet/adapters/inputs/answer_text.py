"""Turn generated tokens into text, and write the output file of an OpenAI batch.

The row index of a generation job holds its tokenizer, so results need neither the model's folder
nor the network.
"""

from __future__ import annotations

import base64
import hashlib
import json
import zlib
from collections.abc import Mapping, Sequence
from typing import IO, Any

from p2pfleet.adapters.inputs.misfits import MALFORMED
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.extras import require

CUSTOM_ID, PROMPT_TOKENS = "custom_id", "prompt_tokens"
ANSWER, FINISH_REASON, COMPLETION_TOKENS = "answer", "finish_reason", "completion_tokens"


def packed_tokenizer(spec: Mapping[str, Any]) -> str:
    """Compress the content of a tokenizer.json for the row index."""
    return base64.b64encode(zlib.compress(json.dumps(spec).encode(), 1)).decode()


class AnswerDecoder:
    """Decodes the answers of the generation ``task`` of a row index."""

    def __init__(self, task: Mapping[str, Any]) -> None:
        require("tokenizers", "reading generated text")
        from tokenizers import Tokenizer

        try:
            spec = zlib.decompress(base64.b64decode(task["tokenizer"]))
            self._tokenizer = Tokenizer.from_buffer(spec)
        except Exception as error:  # the library raises plain Exception
            raise P2pfleetError(
                f"the tokenizer that is stored with the job cannot be loaded: {error!s:.200}.",
                "Save the tokens in a results folder instead: --output DIR",
                ExitCode.DAMAGED,
            ) from error
        self._ends = frozenset(task["end_tokens"])

    def fault(self, tokens: Sequence[int]) -> str:
        """Return why ``tokens`` are no answer that can be decoded; empty if they are one."""
        if not tokens:
            return f"{MALFORMED}: the answer has no tokens"
        for token in sorted(set(tokens) - self._ends):
            if not 0 <= token < 2**32 or self._tokenizer.id_to_token(token) is None:
                return f"{MALFORMED}: the tokenizer has no token {token}"
        return ""

    def decode(self, tokens: Sequence[int]) -> tuple[str, str]:
        """Return the text without special tokens, and the finish reason: stop or length."""
        stopped = not self._ends.isdisjoint(tokens[-1:])
        said = list(tokens[: len(tokens) - stopped])
        return self._tokenizer.decode(said), "stop" if stopped else "length"


def write_batch_line(
    stream: IO[bytes], number: int, row: Mapping[str, Any], model: str, created: int
) -> None:
    """Write row ``number`` as OpenAI's Batch API does. ``created`` is a Unix time."""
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
    stream.write(f"{json.dumps(line, default=str)}\n".encode())
