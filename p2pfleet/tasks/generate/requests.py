"""Read prompts: texts, lists of messages, and the requests of an OpenAI batch file."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from numbers import Real
from typing import Any

import numpy as np

from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.model.decoding import TEMPERATURE_MAX, TOKENS_MAX
from p2pfleet.tables.inputs.formats.table import Table, add_note
from p2pfleet.tasks.generate.formats import AnswerFormat, response_format
from p2pfleet.tasks.generate.pictures.cells import Illustrated, PictureCells, pictures_in
from p2pfleet.tasks.generate.prompt_template import PromptTemplate
from p2pfleet.tasks.generate.thinking import SWITCHES, switched
from p2pfleet.tasks.openai_batch import (
    CHAT,
    COMPLETIONS,
    CUSTOM_ID,
    RESPONSES,
    BatchReader,
    check_fields,
    parsed,
    texts_of,
)
from p2pfleet.tasks.pages.documents import Picture
from p2pfleet.tasks.sources import BadItem, Chunk, is_batch_file
from p2pfleet.tasks.text.chat_template import Messages
from p2pfleet.tasks.text.encoder import MAX_CHARACTERS, text_of

RANGES = {
    "max_tokens": (1, TOKENS_MAX, True),
    "temperature": (0, TEMPERATURE_MAX, False),
    "top_p": (0, 1, False),
    "seed": (0, 2**63 - 1, True),
    "n": (1, 128, True),
}
"""The lowest and highest value of each decoding option, and whether it is a whole number."""
STOPS_MAX, STOP_CHARACTERS_MAX = 8, 256
"""The stop strings of one source. Those of an option and a request together have to fit a unit."""
_ROLES = {"system": "system", "developer": "system", "user": "user", "assistant": "assistant"}
_REPLACED = ("temperature", "top_p", "n")
_LIMITS = ("max_completion_tokens", "max_output_tokens", "max_tokens")
_VALUES, _FORMAT = "chat_template_kwargs", "response_format"
_NUMBERS = ("seed", *_LIMITS, *_REPLACED)
_NO_EFFECT = (
    "metadata", "model", "parallel_tool_calls", "prediction", "prompt_cache_key",
    "prompt_cache_options", "prompt_cache_retention", "safety_identifier", "service_tier", "store",
    "stream_options", "user", "max_tool_calls",
)  # fmt: skip
# Unsupported options are accepted with the value that turns them off, or with their default.
_OFF: dict[str, object] = {
    "frequency_penalty": 0, "logit_bias": {}, "presence_penalty": 0, "stream": False,
}  # fmt: skip
_OFF_IN_CHAT = _OFF | {
    "function_call": "none", "functions": [], "logprobs": False, "modalities": ["text"],
    "reasoning_effort": "none", "tool_choice": "none", "tools": [], "top_logprobs": 0,
    "verbosity": "medium",
}  # fmt: skip
_OFF_IN_RESPONSES = {
    "background": False, "include": [], "stream": False, "tool_choice": "none", "tools": [],
    "top_logprobs": 0, "truncation": "disabled", "context_management": [],
}  # fmt: skip
_OFF_IN_REASONING = {"context": "auto", "effort": "none", "mode": "standard"}


@dataclass(frozen=True, slots=True)
class Request:
    """One row of the input: its prompts or their faults, and how each gets ``n`` answers.

    ``max_tokens``, ``seed`` and the template's ``values`` are the request's own. The other fields
    include the task's options.
    """

    prompts: Sequence[Messages | BadItem] = ()
    max_tokens: int | None = None
    seed: int | None = None
    temperature: float = 0
    top_p: float = 1
    n: int = 1
    stop: tuple[str, ...] = ()
    format: AnswerFormat | None = None
    values: Mapping[str, Any] = field(default_factory=dict)


class RequestReader:
    """Turns the chunks of a source into requests. The arguments are options of the task.

    Attributes:
        batch: Reads the source if it is an OpenAI batch file.
        stated: The decoding options that the task or some request sets.
        names: The columns that the template may look for.
        usual: What the options make of a request.
    """

    def __init__(
        self,
        column: str | None,
        template: PromptTemplate | None,
        system: str,
        options: Mapping[str, Any],
        notes: list[str],
        pictures: PictureCells,
    ) -> None:
        self.pictures = pictures
        self.batch: BatchReader | None = None
        self.stated = {key for key, value in options.items() if value is not None}
        self._column, self._system, self._notes = column, system, notes
        self.template = template
        self.names = template.mentions if template else []
        self._given = {key: options[key] for key in _REPLACED if key in self.stated}
        self.usual = Request(stop=options["stop"], format=options["format"], **self._given)
        self._note = partial(add_note, notes)
        self._as_json = False

    def column(self, table: Table) -> str | list[str] | None:
        """Return the template's columns, or that of requests, conversations or prompts, if any."""
        import pyarrow as pa

        if self.template is not None:
            if is_batch_file(table):
                raise usage_error(
                    f"{table.name} is an OpenAI batch file, whose requests have their prompts.",
                    f"Leave out {option('prompt')}.",
                )
            return self.template.columns(table)
        asked = self._column
        if asked is None and table.find("body") and (table.find(CUSTOM_ID) or is_batch_file(table)):
            self.batch = BatchReader([CHAT, COMPLETIONS, RESPONSES], self._notes)
            return table.column("body")
        if ignored := [name for name in (*_NUMBERS, "stop") if table.find(name)]:
            self._note(f"these columns are copied and set no options: {', '.join(ignored)}")
        if asked is None and not (table.find("prompt") or table.find("messages")):
            return None
        name = table.column(asked or ("prompt" if table.find("prompt") else "messages"))
        kind = table.schema.field(name).type
        self._as_json = name.lower() == "messages" or isinstance(kind, pa.JsonType)
        if asked is None:
            for other in (*table.find("image"), *table.find("images")):
                self.pictures.left_out(other)
            if len(table.schema) > 1:
                self._note(f"using the column {name!r} of {table.name}")
        return name

    def read(self, chunk: Chunk) -> Iterator[Request]:
        """Yield each row's request.

        Raises:
            P2pfleetError: A request of a batch file asks for something that is not supported.
        """
        if self.batch is None:
            if self.template is None:
                self.pictures.unused(next(iter(chunk.read), "the input"), chunk.items, chunk.folder)
            for item in chunk.items if self.template is None else self.template.fill(chunk):
                yield replace(self.usual, prompts=[self._prompt(item, self._as_json)])
            return
        for body, where in self.batch.read(chunk):
            if isinstance(body, BadItem):
                yield replace(self.usual, prompts=[body])
            else:
                yield self._request(body, where, self.batch.endpoint)

    def _request(self, body: Mapping[str, Any], where: str, endpoint: str) -> Request:
        _check_request(body, where, endpoint)
        form = body.get("text", {}).get("format") if endpoint == RESPONSES else body.get(_FORMAT)
        if self.usual.format and form:
            word = "choices" if self.usual.format.choices else "schema"
            self._note(f"{option(word)} replaces the format in the requests")
        own: dict[str, Any] = {
            "format": self.usual.format or response_format(form, where),
            "values": body.get(_VALUES, {}),
        }
        effort = body.get("reasoning_effort") or body.get("reasoning", {}).get("effort")
        if effort == "none" and own["values"].keys().isdisjoint(SWITCHES):
            own["values"] = {**own["values"], **switched(False)}
        if "think" in self.stated and not own["values"].keys().isdisjoint(SWITCHES):
            self._note("the option for thinking replaces the switch in the requests")
        for key in (key for key in _NUMBERS if key in body):
            name = "max_tokens" if key in _LIMITS else key
            value = body[key] % 2**63 if key == "seed" and type(body[key]) is int else body[key]
            check_decoding(name, value, f"{key} in {where}")
            own.setdefault(name, int(value) if RANGES[name][2] else value)
            if self._given.get(key, body[key]) != body[key]:
                self._note(f"{option(key)} replaces the value in the requests")
        self.stated.update(own)
        if "temperature" not in own | self._given:
            self._note("requests without a temperature are decoded greedily; OpenAI's default is 1")
        stop = self.usual.stop + checked_stops(body.get("stop", ()), f"stop in {where}")
        try:
            prompts = list(map(self._prompt, _inputs(body, endpoint)))
        except BadItem as fault:
            prompts = [fault]
        return Request(prompts, stop=tuple(dict.fromkeys(stop)), **own | self._given)

    def _prompt(self, item: object, as_json: bool = False) -> Messages | BadItem:
        try:
            if isinstance(item, BadItem):
                return item
            return self._messages(parsed(item) if as_json else item)
        except BadItem as fault:
            return fault

    def _messages(self, item: object) -> Messages:
        if isinstance(item, list | tuple | np.ndarray):
            messages = [_message(one, self.pictures) for one in item]
        else:
            messages = [{"role": "user", "content": _checked(item)}]
        if not (any(one["content"].strip() for one in messages) or pictures_in(messages)):
            raise BadItem("the messages are empty")
        if sum(len(text) for one in messages for text in one.values()) > MAX_CHARACTERS:
            raise BadItem(f"the messages have more than {MAX_CHARACTERS:,} characters")
        if self._system and messages[0]["role"] != "system":
            messages.insert(0, {"role": "system", "content": self._system})
        return messages


def _check_request(body: Mapping[str, Any], where: str, endpoint: str) -> None:
    """Raise :class:`P2pfleetError` if ``body`` has a field that ``endpoint`` does not support."""
    usual = ("stop", *(key for key in _NUMBERS if key != "max_output_tokens"), _FORMAT)
    used, off = ("messages", *usual, _VALUES), _OFF_IN_CHAT
    if endpoint == COMPLETIONS:
        used = ("prompt", *usual)
        off = _OFF | {"best_of": body.get("n", 1), "echo": False, "suffix": ""}
    elif endpoint == RESPONSES:
        numbers = ("max_output_tokens", "temperature", "top_p")
        used = ("input", "instructions", "text", "reasoning", *numbers, _VALUES)
        off = _OFF_IN_RESPONSES
    # Tools are refused, so a model that may choose one has none to call.
    automatic = [key for key in ("tool_choice", "function_call") if body.get(key) == "auto"]
    check_fields(body, where, used, (*_NO_EFFECT, *automatic), off)
    for key in ("text", "reasoning", _VALUES):
        if not isinstance(body.get(key, {}), Mapping):
            raise usage_error(f"{key} in {where} cannot be {body[key]!r:.80}.", "Give an object.")
    check_fields(body.get("text", {}), f"text in {where}", ("format",), (), {"verbosity": "medium"})
    check_fields(body.get("reasoning", {}), f"reasoning in {where}", (), (), _OFF_IN_REASONING)
    for key, value in body.get(_VALUES, {}).items():
        if key in SWITCHES and not isinstance(value, bool):
            raise usage_error(f"{key} in {where} cannot be {value!r:.80}.", "Give true or false.")


def _inputs(body: Mapping[str, Any], endpoint: str) -> Sequence[object]:
    """Return the texts or conversations of a request. Raises :class:`BadItem`."""
    if endpoint == COMPLETIONS:
        return texts_of(body, "prompt")
    name = "input" if endpoint == RESPONSES else "messages"
    if name not in body:
        raise BadItem(f"the body has no {name}")
    if endpoint != RESPONSES:
        return [body[name]]
    items = body[name]
    if not isinstance(items, list):
        items = [{"role": "user", "content": text_of(items)}]
    if items and body.get("instructions"):
        items = [{"role": "system", "content": body["instructions"]}, *items]
    return [items]


def check_decoding(name: str, value: Any, subject: str) -> None:
    """Raise :class:`P2pfleetError` about ``subject`` unless ``value`` suits the option ``name``."""
    low, high, whole = RANGES[name]
    is_number = isinstance(value, Real) and not isinstance(value, bool)
    if not is_number or not low <= value <= high or (whole and value != int(value)):
        raise usage_error(
            f"{subject} cannot be {value!r:.80}.",
            f"Give a {'whole ' if whole else ''}number from {low} to {high:,}.",
        )


def checked_stops(value: Any, subject: str) -> tuple[str, ...]:
    """Return one stop string or several as a tuple, or raise :class:`P2pfleetError`."""
    stops = [value] if isinstance(value, str) else () if value is None else value
    if not (
        isinstance(stops, list | tuple)
        and len(stops) <= STOPS_MAX
        and all(isinstance(one, str) and 0 < len(one) <= STOP_CHARACTERS_MAX for one in stops)
        and all(one.encode(errors="replace").decode() == one for one in stops)
    ):
        raise usage_error(
            f"{subject} cannot be {value!r:.80}.",
            f"Give at most {STOPS_MAX} texts of 1 to {STOP_CHARACTERS_MAX} characters.",
        )
    return tuple(stops)


def _message(message: object, pictures: PictureCells) -> dict[str, str]:
    if not isinstance(message, Mapping):
        raise BadItem("a message must be an object with a role and a content")
    role, content = message.get("role"), message.get("content")
    if (kind := message.get("type") or "message") != "message":
        raise BadItem(f"an item of the type {kind!r:.40} is not supported, only messages")
    if not isinstance(role, str) or role not in _ROLES:
        raise BadItem(f"the role {role!r:.40} is not supported; use {', '.join(_ROLES)}")
    for key, value in message.items():
        if key not in ("role", "content", "type", "id", "status", "name", "phase") and value:
            raise BadItem(f"the field {key!r:.40} of a message is not supported")
    if isinstance(content, list):
        content = _content([_part(one, pictures) for one in content])
        if isinstance(content, Illustrated) and role != "user":
            raise BadItem("only a message of the user can have a picture")
    if not isinstance(content, str):
        raise BadItem("the content of a message must be a text")
    if not isinstance(name := message.get("name") or "", str):
        raise BadItem("the name of a message must be a text")
    found = {"role": _ROLES[role], "content": text_of(content) if content.strip() else content}
    return {**found, "name": text_of(name)} if name.strip() else found


def _checked(item: object) -> str:
    """A picture needs no text beside it."""
    return item if isinstance(item, Illustrated) and not item.strip() else text_of(item)


def _content(parts: Sequence[str | Picture]) -> str:
    if not any(isinstance(one, Picture) for one in parts):
        return "\n".join(map(str, parts))
    follow_text = (isinstance(one, str) for one in (None, *parts))
    pairs = zip(parts, follow_text, strict=False)
    return Illustrated(
        f"\n{one}" if after and isinstance(one, str) else one for one, after in pairs
    )


def _part(part: object, pictures: PictureCells) -> str | Picture:
    given = part if isinstance(part, Mapping) else {}
    kind, text = given.get("type"), given.get("text")
    if kind in ("image", "image_url", "input_image"):
        return pictures.part(given)
    if kind not in ("text", "input_text", "output_text") or not isinstance(text, str):
        raise BadItem(f"content of the type {kind!r:.40} is not supported, only text and pictures")
    return text
