"""The form that answers must have: read a schema or choices, describe it, and check an answer."""

import json
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.tasks.generate.choices import read_choices
from p2pfleet.tasks.generate.fields import ANSWER
from p2pfleet.tasks.masks import ANY_OBJECT, check_schema
from p2pfleet.tasks.masks.answer_values import Reader
from p2pfleet.tasks.masks.dialects import from_pydantic
from p2pfleet.tasks.masks.schema import Plan, plan_of
from p2pfleet.tasks.masks.schema_versions import Normalized, validator
from p2pfleet.tasks.sources import BadItem
from p2pfleet.tasks.text.chat_template import Messages
from p2pfleet.tasks.text.encoder import read_text_file

_EXAMPLE = '{"type": "object", "properties": {"rating": {"enum": [1, 2, 3]}}, "required": ["rating"]}'  # fmt: skip  # noqa: E501
_FENCED = re.compile(r"```\w*\n(.*)```", re.DOTALL)


@dataclass(frozen=True)
class AnswerFormat:
    """A JSON schema as text, or else ``choices``."""

    schema_text: str = ""
    choices: Sequence[str] = ()

    @cached_property
    def schema(self) -> Any:
        """The parsed schema."""
        return json.loads(self.schema_text)

    @cached_property
    def normalized(self) -> Any:
        """The schema's constraints, without references."""
        return Normalized(self.schema).schema

    @cached_property
    def plan(self) -> Plan:
        """How the schema is enforced; an empty plan for choices."""
        return Plan("", (), False, False, 0) if self.choices else plan_of(self.schema)

    def described(self, messages: Messages) -> Messages:
        """Tell the model the format. A schema goes first, where all prompts share its cost."""
        found = [dict(one) for one in messages]
        asking = [one for one in found if one["role"] == "user"] or found
        if self.choices:
            quote = '"' if "," in "".join(self.choices) else ""
            names = ", ".join(quote + one + quote for one in self.choices)
            asking[-1]["content"] += f"\n\nAnswer with exactly one of: {names}"
        elif self.schema != ANY_OBJECT:
            start = f"Answer in JSON that follows this schema:\n{self.schema_text}\n"
            start += (
                "Write null for a value that is not given.\n\n" if self.plan.has_optional else "\n"
            )
            asking[0]["content"] = start + asking[0]["content"]
        return found

    def read(self, text: str) -> tuple[str, Any, tuple[str, ...]]:
        """Return an answer's final text, its value, and the fields that ``maxLength`` ended.

        Raises :class:`BadItem` unless ``text`` is a choice or fits the schema.
        """
        if self.choices:
            if text not in self.choices:
                raise BadItem(f"the answer {text!r:.80} is none of the choices")
            return text, text, ()
        try:
            written = json.loads(text, parse_int=_integer, parse_constant=_integer)
            json.dumps(written, ensure_ascii=False, allow_nan=False).encode()
            value, cut = self._reader.read(written)
            fault = next(self._validator.iter_errors(value), None)
        except (ValueError, RecursionError) as error:
            raise BadItem(f"the answer {text!r:.80} is not valid JSON: {error!s:.99}") from None
        if fault is not None:
            said = fault.message.replace(repr(fault.instance), f"{fault.instance!r:.80}", 1)
            raw = f" (after dropping repeats and nulls from {text:.200})" * (value != written)
            raise BadItem(f"the answer breaks the schema at {fault.json_path}: {said:.200}{raw}")
        if value != written:
            text = json.dumps(value, ensure_ascii=False)
        return text, value, tuple(path or ANSWER for path in cut)

    @cached_property
    def _reader(self) -> Reader:
        return Reader(self.normalized)

    @cached_property
    def _validator(self) -> Any:
        return validator()(self.normalized)


def _integer(text: str) -> int:
    if not -(2**63) <= (number := int(text)) < 2**63:
        raise ValueError("a whole number exceeds 64 bits")
    return number


def option_format(schema: object, choices: object, word: str = "choices") -> AnswerFormat | None:
    """Return the format that the task's options give. Raises :class:`P2pfleetError`.

    ``word`` is the option that has the choices.
    """
    if schema is not None and choices is not None:
        raise usage_error(
            f"{option('schema')} and {option(word)} cannot be combined.",
            "Give one. A field of a schema can list its choices as an enum.",
        )
    if choices is not None:
        return AnswerFormat(choices=tuple(read_choices(choices, word)))
    if schema is None:
        return None
    where = option("schema")
    if isinstance(schema, str | os.PathLike):
        where, schema = os.fspath(schema), _read_schema(schema)
    elif hasattr(schema, "model_json_schema"):
        schema = from_pydantic(schema.model_json_schema())
    if isinstance(schema, Mapping) and schema.get("type") == "json_schema":
        return response_format(schema, where)
    if isinstance(schema, Mapping) and "schema" in schema and "type" not in schema:
        schema = schema["schema"]  # OpenAI's wrapper with a name
    return _schema_format(schema, where)


def response_format(given: object, where: str) -> AnswerFormat | None:
    """Return the format that a request asks for, in the form of OpenAI's chat or responses."""
    match given:
        case None | {"type": "text"}:
            return None
        case {"type": "json_object"}:
            return _schema_format(ANY_OBJECT, where)
        case {"type": "json_schema", "json_schema": {"schema": schema}} | {
            "type": "json_schema", "schema": schema,
        }:  # fmt: skip
            return _schema_format(schema, where)
    raise usage_error(
        f"the format in {where} cannot be {given!r:.80}.",
        "Give the type text, json_object, or json_schema with a schema.",
    )


def _schema_format(schema: object, where: str) -> AnswerFormat:
    try:
        text = json.dumps(schema, ensure_ascii=False, allow_nan=False)
        text.encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise usage_error(
            f"the schema of {where} is not JSON: {error!s:.200}.",
            "Give a JSON schema as a dict, the path of its file, or a pydantic class.",
        ) from None
    try:
        return _checked(text)
    except P2pfleetError as error:
        raise usage_error(f"{where}: {error.message}", error.suggestion) from None


@lru_cache(256)
def _checked(text: str) -> AnswerFormat:
    found = AnswerFormat(text)
    check_schema(found.schema)
    return found


def _read_schema(path: str | os.PathLike[str]) -> object:
    """Parse the file ``path``, or ``path`` itself if it is JSON."""
    name = os.fspath(path)
    is_json = name.lstrip().startswith("{") and not os.path.exists(name)
    text = name if is_json else read_text_file(path, "schema")
    if fenced := _FENCED.fullmatch(text):
        text = fenced[1]
    try:
        return json.loads(text, object_pairs_hook=_without_repeats)
    except (ValueError, RecursionError) as error:
        curly = re.search("[“”„]", text)
        raise usage_error(
            f"the schema {name!r:.80} is not valid JSON: {error!s:.200}.",
            'Replace its curly quotes by straight ones (").'
            if curly
            else f"For example: {_EXAMPLE}",
        ) from None


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for key, value in pairs:
        if key in found:
            raise ValueError(f"the key {key!r:.80} is there twice")
        found[key] = value
    return found
