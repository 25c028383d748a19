"""The results of ``generate`` as Python values."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from typing import Any

from p2pfleet.api.job import warn_caller
from p2pfleet.api.tasks import Batches, cells, input_cells, prompt_rows
from p2pfleet.tables.inputs.row_index import ROW_ERROR, ROW_VALUE
from p2pfleet.tasks.generate.choices import read_choices
from p2pfleet.tasks.openai_batch import CUSTOM_ID, PROMPT_TOKENS


@dataclass(frozen=True, slots=True)
class Completion:
    """One answer to a prompt.

    Attributes:
        text: The answer; ``None`` if the prompt has no result.
        finish_reason: ``"stop"`` if the model or a stop string ended the answer, ``"length"`` if a
            limit did. For a picture also ``"loop"``, or ``"blank"`` if it was not computed.
        prompt_tokens: The length of the prompt with its chat template; 0 if it was not sent.
        tokens: The answer's token ids, with the end token or stop string if there is one.
        error: Why the prompt has no result; otherwise ``None``.
        custom_id: The request's id, if the input was an OpenAI batch file.
        parsed: With a schema, the answer as Python values or as an instance of the pydantic class.
            With choices, the chosen one as it was given, such as a number or a member of an Enum.
        probabilities: With choices, the probability of each, by its text.
        reasoning: With ``think=True``, what the model thought.
        choices_share: With choices, the share of the model's probability that they hold together.
        cut_fields: The fields whose text has reached its ``maxLength`` and may be cut short.
        row: The index of its input row or file, which has several answers with ``n`` or pages.
        page: Its page of a PDF or TIFF file, from 1.
    """

    text: str | None
    finish_reason: str | None
    prompt_tokens: int
    tokens: tuple[int, ...] = field(default=(), repr=False)
    error: str | None = None
    custom_id: str | None = None
    parsed: Any = field(default=None, hash=False)
    probabilities: dict[str, float] | None = field(default=None, hash=False)
    reasoning: str | None = field(default=None, repr=False)
    choices_share: float | None = None
    cut_fields: tuple[str, ...] = ()
    row: int = field(default=0, compare=False, repr=False)
    page: int | None = field(default=None, repr=False)

    @property
    def completion_tokens(self) -> int:
        """The number of generated tokens."""
        return len(self.tokens)


def completions(
    batches: Batches, schema: object = None, choices: object = None, n: int | None = None
) -> list[Completion]:
    """Return one result per answer, in order. The other arguments are the caller's."""
    inputs = (input_cells(batches, name) for name in (PROMPT_TOKENS, CUSTOM_ID))
    rows = zip(cells(batches, ROW_VALUE, ROW_ERROR), *inputs, strict=True)
    own = {} if isinstance(choices, str | os.PathLike | None) else read_choices(choices)
    found, refused, origins = [], [], prompt_rows(batches, n)
    for row, ((one, reason), length, custom_id) in enumerate(rows):
        parsed, error, name = one.value, reason, None if custom_id is None else str(custom_id)
        if error is None and own:
            parsed = own.get(one.text, parsed)
        if error is None and hasattr(schema, "model_validate_json"):
            try:
                parsed = schema.model_validate_json(one.text)
            except ValueError as fault:  # the class's own validators are not in its schema
                parsed, error = None, " ".join(str(fault).split())
                refused.append(f"the first has the index {row}: {error}")
        found.append(
            Completion(
                one.text, one.finish_reason, length or 0, tuple(one.tokens), error, name, parsed,
                one.probabilities, one.reasoning, one.choices_share, one.cut_fields, origins[row],
                one.page or None,
            )
        )  # fmt: skip
    if refused:
        text = f"the schema's class refuses {len(refused):,} of the answers; {refused[0]}"
        warn_caller([text])
    return found
