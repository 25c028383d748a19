"""The results of ``generate`` as Python values."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np

from p2pfleet.adapters.inputs import Array
from p2pfleet.adapters.inputs.row_index import WithData
from p2pfleet.api.tasks import TaskRows
from p2pfleet.jobs.tasks.generate.answers import ANSWER, COMPLETION_TOKENS, FINISH_REASON
from p2pfleet.jobs.tasks.openai_batch import CUSTOM_ID, PROMPT_TOKENS


@dataclass(frozen=True, slots=True)
class Completion:
    """One answer to a prompt.

    Attributes:
        text: The answer; ``None`` if the prompt has no result.
        finish_reason: ``"stop"`` if the model or a stop string ended the answer, ``"length"`` if a
            limit did.
        prompt_tokens: The length of the prompt with its chat template; 0 if it was not sent.
        tokens: The answer's token ids, with the end token or stop string if there is one.
        error: Why the prompt has no result; otherwise ``None``.
        custom_id: The request's id, if the input was an OpenAI batch file.
    """

    text: str | None
    finish_reason: str | None
    prompt_tokens: int
    tokens: tuple[int, ...] = field(default=(), repr=False)
    error: str | None = None
    custom_id: str | None = None

    @property
    def completion_tokens(self) -> int:
        """The number of generated tokens."""
        return len(self.tokens)


def completions(result: TaskRows) -> list[Completion]:
    """Return one result per answer, in the order of the prompts."""
    answers: dict[int, tuple[Any, Any, Array]] = {}
    for rows, values in result._values:
        columns = result._task.columns(values)
        outputs = (one.value if isinstance(one, WithData) else one for one in values)
        counts = np.asarray(columns[COMPLETION_TOKENS])
        kept = (one[:count] for one, count in zip(outputs, counts, strict=True))
        triples = zip(columns[ANSWER], columns[FINISH_REASON], kept, strict=True)
        answers.update(zip(rows, triples, strict=True))
    found = []
    for row, error in enumerate(result._errors):
        text, reason, tokens = answers.get(row, (None, None, np.empty(0)))
        length = result._input(PROMPT_TOKENS, row) or 0
        name = result._input(CUSTOM_ID, row) if result._task.json_lines else None
        name = None if name is None else str(name)
        found.append(Completion(text, reason, length, tuple(tokens.tolist()), error, name))
    return found
