"""Collect the answers of ``generate`` in input order."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from p2pfleet.adapters.inputs.answer_text import CUSTOM_ID, PROMPT_TOKENS, AnswerDecoder
from p2pfleet.adapters.inputs.row_index import read_row_index
from p2pfleet.api.job import UnitResult
from p2pfleet.api.tasks import TaskRows


@dataclass(frozen=True, slots=True)
class Completion:
    """The answer to one prompt.

    Attributes:
        text: The answer; ``None`` if the prompt has no result.
        finish_reason: ``"stop"`` if the model ended the answer, ``"length"`` if a limit did.
        prompt_tokens: The length of the prompt with its chat template; 0 if it was not sent.
        tokens: The answer's token ids, with the end token if there is one.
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


class GeneratedRows(TaskRows):
    """The rows of a generation job."""

    counts_tokens = True

    def __init__(self, index: Path) -> None:
        super().__init__(index)
        self._decoder = AnswerDecoder(self._task)
        self._tokens: dict[int, tuple[int, ...]] = {}
        self._lengths: list[int | None] = []
        self._ids: list[object] = []
        for rows in read_row_index(index):
            self._lengths += rows.columns[PROMPT_TOKENS].to_pylist()
            if self._task["batch_file"]:
                self._ids += rows.columns[CUSTOM_ID].to_pylist()

    def _store(self, result: UnitResult, rows: list[int], offsets: list[int]) -> None:
        tokens = tuple(result.outputs["tokens"].ravel().tolist())
        if fault := self._decoder.fault(tokens):
            self._fail(result.index, rows, fault)
        else:
            self._tokens[rows[0]] = tokens

    def completions(self) -> list[Completion]:
        """Return one result per prompt."""
        found = []
        for row, length in enumerate(self._lengths):
            name = str(self._ids[row]) if self._ids and self._ids[row] is not None else None
            tokens, error = self._tokens.get(row, ()), self.errors.get(row)
            text, reason = (None, None) if error else self._decoder.decode(tokens)
            found.append(Completion(text, reason, length or 0, tokens, error, name))
        return found
