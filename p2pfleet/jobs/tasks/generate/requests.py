"""Read prompts: texts, lists of messages, and the requests of an OpenAI batch file."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from numbers import Real
from typing import Any

import numpy as np

from p2pfleet.adapters.inputs.tables.table import Table, add_note
from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.model.decoding import TEMPERATURE_MAX, TOKENS_MAX
from p2pfleet.jobs.tasks.generate.chat_template import Messages
from p2pfleet.jobs.tasks.sources import BadItem, Chunk
from p2pfleet.jobs.tasks.texts import MAX_CHARACTERS, text_of

ENDPOINT = "/chat/completions"
RANGES = {
    "max_tokens": (1, TOKENS_MAX, True),
    "temperature": (0, TEMPERATURE_MAX, False),
    "top_p": (0, 1, False),
    "seed": (0, 2**63 - 1, True),
}
"""The lowest and highest value of each decoding option, and whether it is a whole number."""
_ROLES = {"system": "system", "developer": "system", "user": "user", "assistant": "assistant"}
_PER_JOB = {"temperature": 0.0, "top_p": 1.0}
_LIMITS = ("max_completion_tokens", "max_tokens")
_USED = ("messages", "seed", *_LIMITS, *_PER_JOB)
_NO_EFFECT = (
    "model", "metadata", "prompt_cache_key", "safety_identifier", "service_tier", "store", "user",
)  # fmt: skip
# Unsupported options are accepted with the value that turns them off.
_OFF: dict[str, object] = {
    "frequency_penalty": 0, "logit_bias": {}, "logprobs": False, "modalities": ["text"], "n": 1,
    "presence_penalty": 0, "response_format": {"type": "text"}, "stop": [], "stream": False,
    "tool_choice": "none", "tools": [], "top_logprobs": 0,
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Request:
    """One prompt, with its own token limit and seed if it has them."""

    messages: Messages
    max_tokens: int | None = None
    seed: int | None = None


class RequestReader:
    """Turns the chunks of a source into requests. The arguments are options of the task.

    Attributes:
        is_batch: The source is an OpenAI batch file.
    """

    def __init__(
        self,
        column: str | None,
        system: str,
        sampling: Mapping[str, float | None],
        notes: list[str],
    ) -> None:
        self.is_batch = False
        self._column, self._system, self._sampling = column, system, sampling
        self._note = partial(add_note, notes)
        self._as_json = False
        self._ids: set[str] = set()
        self._first: dict[str, tuple[float, str]] = {}

    def column(self, table: Table) -> str | None:
        """Return the column of requests or conversations, or the one named 'prompt', if any."""
        import pyarrow as pa

        asked = self._column
        if asked is None and table.find("custom_id") and table.find("body"):
            self.is_batch = True
            return table.column("body")
        if ignored := [name for name in (*_PER_JOB, *_LIMITS, "seed") if table.find(name)]:
            self._note(f"these columns are copied and set no options: {', '.join(ignored)}")
        if asked is None and not (table.find("prompt") or table.find("messages")):
            return None
        name = table.column(asked or ("prompt" if table.find("prompt") else "messages"))
        kind = table.schema.field(name).type
        self._as_json = name.lower() == "messages" or isinstance(kind, pa.JsonType)
        if asked is None and len(table.schema) > 1:
            self._note(f"using the column {name!r} of {table.name}")
        return name

    def sampling(self, name: str) -> float:
        """Return the job's ``temperature`` or ``top_p``, once all requests are read."""
        given = self._sampling[name]
        return self._first.get(name, (_PER_JOB[name], ""))[0] if given is None else given

    def read(self, chunk: Chunk, first_row: int) -> Iterator[Request | BadItem]:
        """Yield each row's request, or its fault.

        Raises:
            P2pfleetError: A request of a batch file asks for something that is not supported.
        """
        rows = chunk.columns.to_pylist() if self.is_batch else []
        for at, item in enumerate(chunk.items):
            try:
                if isinstance(item, BadItem):
                    raise item
                if self.is_batch:
                    row = {name.lower(): value for name, value in rows[at].items()}
                    yield self._request(row, f"request {first_row + at + 1} of {chunk.source}")
                else:
                    yield Request(self._messages(_parsed(item) if self._as_json else item))
            except BadItem as fault:
                yield fault

    def _request(self, row: Mapping[str, Any], where: str) -> Request:
        if row["custom_id"] in (None, ""):
            raise BadItem("the request has no custom_id")
        name = str(row["custom_id"])
        if name in self._ids:
            raise usage_error(
                f"{where} repeats the custom_id {name[:80]!r}.", "Make each one unique."
            )
        self._ids.add(name)
        url = str(row.get("url") or ENDPOINT)
        if not url.strip().rstrip("/").endswith(ENDPOINT):
            raise usage_error(
                f"{where} has the url {url[:80]!r}, which is not supported.",
                f"Use /v1{ENDPOINT}, or a table with a column 'prompt'.",
            )
        body = _parsed(row["body"])
        if not isinstance(body, dict):
            raise BadItem("the body is not a JSON object")
        body = {key: value for key, value in body.items() if value is not None}
        unknown = [key for key in body if key not in (*_USED, *_NO_EFFECT)]
        if unsupported := [key for key in unknown if body[key] != _OFF.get(key)]:
            raise usage_error(
                f"{where} has options that are not supported: "
                f"{', '.join(repr(key[:40]) for key in unsupported[:10])}.",
                f"Remove them. The supported ones are {', '.join(_USED)}.",
            )
        if "model" in body:
            self._note("the field 'model' of the requests is ignored")
        for key in _USED[1:]:
            if key in body:
                kind = "max_tokens" if key in _LIMITS else key
                check_decoding(kind, body[key], f"{key} in {where}")
        for key, default in _PER_JOB.items():
            self._agree(key, body.get(key, default), key in body, where)
        if "messages" not in body:
            raise BadItem("the body has no messages")
        limit = next((int(body[key]) for key in _LIMITS if key in body), None)
        seed = int(body["seed"]) if "seed" in body else None
        return Request(self._messages(body["messages"]), limit, seed)

    def _agree(self, key: str, value: float, stated: bool, where: str) -> None:
        if (given := self._sampling[key]) is not None:
            if stated and value != given:
                self._note(f"{option(key)} replaces the value in the requests")
            return
        first, named = self._first.setdefault(key, (value, where))
        if value != first:
            raise usage_error(
                f"a job has one {key}, but {named} has {first:g} and {where} has {value:g}.",
                f"Split the file, or give {option(key)} to use one value for all.",
            )

    def _messages(self, item: object) -> Messages:
        if isinstance(item, list | tuple | np.ndarray):
            messages = [_message(one) for one in item]
        else:
            messages = [{"role": "user", "content": text_of(item)}]
        if not any(one["content"].strip() for one in messages):
            raise BadItem("the messages are empty")
        if sum(len(one["content"]) + len(one["role"]) for one in messages) > MAX_CHARACTERS:
            raise BadItem(f"the messages have more than {MAX_CHARACTERS:,} characters")
        if self._system and messages[0]["role"] != "system":
            messages.insert(0, {"role": "system", "content": self._system})
        return messages


def check_decoding(name: str, value: Any, subject: str) -> None:
    """Raise :class:`P2pfleetError` about ``subject`` unless ``value`` suits the option ``name``."""
    low, high, whole = RANGES[name]
    is_number = isinstance(value, Real) and not isinstance(value, bool)
    if not is_number or not low <= value <= high or (whole and value != int(value)):
        raise usage_error(
            f"{subject} cannot be {value!r:.80}.",
            f"Give a {'whole ' if whole else ''}number from {low} to {high:,}.",
        )


def _parsed(cell: object) -> object:
    """Parse a cell in which a table holds nested values as JSON text."""
    if not isinstance(cell, str) or not cell.lstrip().startswith(("[", "{")):
        return cell
    try:
        return json.loads(cell)
    except (ValueError, RecursionError) as error:
        raise BadItem(f"the value is not valid JSON: {error!s:.100}") from None


def _message(message: object) -> dict[str, str]:
    if not isinstance(message, Mapping):
        raise BadItem("a message must be an object with a role and a content")
    role, content = message.get("role"), message.get("content")
    if not isinstance(role, str) or role not in _ROLES:
        raise BadItem(f"the role {role!r:.40} is not supported; use {', '.join(_ROLES)}")
    for key, value in message.items():
        if key not in ("role", "content") and value:
            raise BadItem(f"the field {key!r:.40} of a message is not supported")
    if isinstance(content, list):
        content = "\n".join(map(_part, content))
    if not isinstance(content, str):
        raise BadItem("the content of a message must be a text")
    return {"role": _ROLES[role], "content": text_of(content) if content.strip() else content}


def _part(part: object) -> str:
    kind, text = (part.get("type"), part.get("text")) if isinstance(part, Mapping) else (None, None)
    if kind != "text" or not isinstance(text, str):
        raise BadItem(f"content of the type {kind!r:.40} is not supported, only text")
    return text
