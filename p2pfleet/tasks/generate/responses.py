"""The bodies of OpenAI's responses: chat completions, text completions and ``/v1/responses``."""

import json
from collections.abc import Mapping
from typing import Any

from p2pfleet.tables.inputs.row_index import ROW_DATA
from p2pfleet.tasks.generate.answers import (
    BLANK,
    COMPLETION_TOKENS,
    CUT_FIELDS,
    FINISH_REASON,
    LOOP,
    REASONING,
    REASONING_TOKENS,
)
from p2pfleet.tasks.generate.fields import ANSWER
from p2pfleet.tasks.openai_batch import CHAT, PROMPT_TOKENS, RESPONSES, Row


def response_body(about: Mapping[str, Any], rows: list[Row], name: str, created: int) -> Row:
    """Return the answers to one request in the form of the job's endpoint."""
    endpoint = about.get("endpoint", CHAT)
    if endpoint == RESPONSES:
        return _response(about["model"], rows[0], name, created)
    is_chat = endpoint == CHAT
    choices = []
    for index, row in enumerate(rows):
        message = {"role": "assistant", "content": row[ANSWER], "refusal": None}
        if about.get("tags") and row[REASONING] is not None:
            message["reasoning_content"] = row[REASONING]  # as vLLM and DeepSeek name it
        answer = {"message": message} if is_chat else {"text": row[ANSWER]}
        end = {"logprobs": None, FINISH_REASON: _reason(row)}
        choices.append({"index": index, **answer, **end, **_cut(row)})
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


def _reason(row: Row) -> str:
    """Return the nearest reason that OpenAI's clients accept."""
    reason: str = row[FINISH_REASON]
    return {BLANK: "stop", LOOP: "length"}.get(reason, reason)


def _cut(row: Row) -> Row:
    return {CUT_FIELDS: row[CUT_FIELDS]} if row.get(CUT_FIELDS) else {}


def _response(model: str, row: Row, name: str, created: int) -> Row:
    is_whole = _reason(row) == "stop"
    status = "completed" if is_whole else "incomplete"
    text = {"type": "output_text", "text": row[ANSWER], "annotations": []}
    output = [
        {"id": f"msg_{name}", "type": "message", "role": "assistant", "status": status,
         "content": [text], **_cut(row)},
    ]  # fmt: skip
    if thought := row.get(REASONING_TOKENS) or 0:
        content = [{"type": "reasoning_text", "text": row[REASONING]}]
        output.insert(
            0, {"id": f"rs_{name}", "type": "reasoning", "summary": [], "content": content}
        )
    return {
        "id": f"resp_{name}",
        "object": "response",
        "created_at": created,
        "status": status,
        "error": None,
        "incomplete_details": None if is_whole else {"reason": "max_output_tokens"},
        "model": model,
        "output": output,
        "parallel_tool_calls": False,
        "tool_choice": "none",
        "tools": [],
        "usage": {
            "input_tokens": row[PROMPT_TOKENS],
            "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0},
            "output_tokens": row[COMPLETION_TOKENS],
            "output_tokens_details": {"reasoning_tokens": thought},
            "total_tokens": row[PROMPT_TOKENS] + row[COMPLETION_TOKENS],
        },
    }
