"""Find the strictest regular expression for a JSON Schema whose automaton is within the limits.

``drafts`` normalizes the schema, ``forms`` expands its unions, and ``translation`` writes the
expression, with ``strings`` and ``numbers``. ``reading`` turns a match into the schema's value.
"""

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.tasks.masks.schema_versions import Normalized, refusal, validator
from p2pfleet.tasks.masks.strings import estimated_states
from p2pfleet.tasks.masks.table import STATES_MAX, byte_automaton
from p2pfleet.tasks.masks.translation import EFFORTS, REGEX_MAX, Translation


class Plan(NamedTuple):
    """How a schema is enforced.

    Attributes:
        regex: Matches the answers, spaced as ``json.dumps`` does.
        notes: What the expression leaves to validation, and what is ignored.
        has_optional: An answer may have null for an absent field.
        can_cut: A ``maxLength`` can end a text.
        key_tokens: Enough tokens for all keys, each with a short value.
    """

    regex: str
    notes: tuple[str, ...]
    has_optional: bool
    can_cut: bool
    key_tokens: int


def schema_regex(schema: object) -> str:
    """Return the expression for the answers to ``schema``. Raises :class:`P2pfleetError`."""
    return plan_of(schema).regex


def plan_of(schema: object) -> Plan:
    """Return the plan for ``schema``. Raises :class:`P2pfleetError`."""
    if not isinstance(schema, Mapping):
        raise usage_error("the schema is not a JSON object.", 'Give one like {"type": "object"}.')
    try:
        return _plan(json.dumps(schema, allow_nan=False))
    except (TypeError, ValueError, RecursionError, OverflowError) as error:
        problem = f"it cannot be read as JSON Schema ({error!s:.200})"
        raise refusal("$", problem, "Fix it.") from None


@lru_cache(256)
def _plan(text: str) -> Plan:
    normal = Normalized(json.loads(text))
    if normal.faults:
        raise normal.faults[0]
    for error in validator()(validator().META_SCHEMA).iter_errors(normal.schema):
        cause = error.context[0] if error.context else error  # such as the list of types
        problem = f"it is not valid JSON Schema ({cause.message:.200})"
        raise refusal(error.json_path, problem, "Fix it.")
    tried = ""
    for effort in EFFORTS:
        found = Translation(effort)
        with suppress(OverflowError):
            regex = found.value(normal.schema, "$")
            if effort is EFFORTS[-1]:
                byte_automaton(regex)
                break
            if regex != tried and _compiles(tried := regex):
                break
    else:
        problem = f"it is too large, with an expression of over {REGEX_MAX:,} characters"
        raise refusal("$", problem, "Use fewer properties, values or levels.")
    notes = []
    if found.later:
        notes.append(
            "these rules of the schema are checked only after an answer is written, and a row "
            f"that breaks one gets an error: {_some(found.later)}"
        )
    if found.sets:
        notes.append(f"items that the model repeats are dropped at {_some(found.sets)}")
    if ignored := found.ignored | set(map(repr, normal.unknown)):
        notes.append(f"these parts of the schema are not enforced or checked: {_some(ignored)}")
    return Plan(regex, tuple(notes), found.has_optional, found.can_cut, found.key_tokens)


def _compiles(regex: str) -> bool:
    try:
        return estimated_states(regex) <= STATES_MAX and bool(len(byte_automaton(regex)))
    except P2pfleetError:
        return False


def _some(names: Collection[str], most: int = 8) -> str:
    more = f" and {len(names) - most:,} more" if len(names) > most else ""
    return ", ".join(sorted(names)[:most]) + more
