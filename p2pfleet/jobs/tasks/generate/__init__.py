"""The task ``generate``: prompts become tokens on the publisher, one unit for each answer.

``requests`` reads prompts and OpenAI batch files, ``tokenizer`` applies the model's
``chat_template``, ``units`` writes the job, and ``answers`` decodes the results.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from p2pfleet.adapters.inputs.row_index import TaskResults
from p2pfleet.core.errors import option, usage_error
from p2pfleet.jobs.tasks.builder import JobBuilder
from p2pfleet.jobs.tasks.generate.answers import AnswerDecoder, response_body
from p2pfleet.jobs.tasks.generate.requests import (
    RANGES,
    RequestReader,
    check_decoding,
    checked_stops,
)
from p2pfleet.jobs.tasks.generate.settings import ModelSettings
from p2pfleet.jobs.tasks.generate.tokenizer import PromptEncoder
from p2pfleet.jobs.tasks.generate.units import DEFAULT_ANSWER_TOKENS, UnitWriter
from p2pfleet.jobs.tasks.openai_batch import CHAT, COMPLETIONS, response_lines
from p2pfleet.jobs.tasks.task import Task, register

__all__ = ["DEFAULT_ANSWER_TOKENS", "Generate"]


@register
@dataclass(frozen=True, slots=True)
class Generate(Task):
    """Answer each prompt with a language model. ``None`` follows the requests of a batch file.

    Attributes:
        column: The table's column of prompts. ``None`` takes 'prompt', 'messages' or the only
            plausible one.
        max_tokens: The longest answer; by default ``DEFAULT_ANSWER_TOKENS``.
        temperature: 0, the default, is greedy decoding.
        top_p: Sample from the most probable tokens that together have this probability.
        seed: The seed for sampling.
        system: A system message for the prompts that have none.
        raw: Continue each text as it is, without the chat template.
        stop: End an answer before the first of these strings. By default, the model's own.
        n: The number of answers to each prompt.
    """

    kind = "generate"
    packages = ("pyarrow",)
    models = ("language model",)

    column: str | None = None
    max_tokens: int | None = None
    temperature: float | None = None
    top_p: float | None = None
    seed: int = 0
    system: str = ""
    raw: bool = False
    stop: str | Sequence[str] = ()
    n: int | None = None

    def __post_init__(self) -> None:
        for name in RANGES:
            if (value := getattr(self, name)) is not None or name == "seed":
                check_decoding(name, value, option(name))
        checked_stops(self.stop, option("stop"))
        if not isinstance(self.system, str):
            raise usage_error(f"{option('system')} cannot be {self.system!r}.", "Give a string.")

    def prepare(self, job: JobBuilder) -> None:
        """Write one unit for each answer, and set the job's decoding. The model stays as it is."""
        settings = ModelSettings(job.model)
        stop = checked_stops(self.stop, option("stop")) or settings.stop
        options = {name: getattr(self, name) for name in RANGES}
        n = int(self.n or 1)
        options.update(stop=stop, n=self.n and n)
        reader = RequestReader(self.column, self.system, options, job.notes)
        writer = None
        for chunk in job.read({"column": self.column}, choose=reader.column):
            requests = list(reader.read(chunk))
            if writer is None:
                job.about.update(model=job.model.name, batch_file=bool(reader.batch))
                job.about.update(stop=stop, n=n)
                writer = UnitWriter(job, self._encoder(job, reader), self.max_tokens, self.seed)
            writer.write(chunk, requests)
        if writer is None:
            return
        writer.finish()
        job.notes += settings.notes(reader.stated)
        job.assumptions += settings.warnings(writer.sampled)
        if not writer.sampled and (self.top_p is not None or self.seed):
            job.notes.append(
                f"{option('top_p')} and {option('seed')} have no effect without a temperature "
                "above 0"
            )
        if any("\\n" in one for one in stop):
            job.notes.append(
                f"\\n in {option('stop')} is a backslash and a letter; a shell writes a line break "
                "as $'\\n'"
            )

    def _encoder(self, job: JobBuilder, reader: RequestReader) -> PromptEncoder:
        """Return the encoder for the source, whose first requests have been read."""
        raw = self.raw
        if (batch := reader.batch) is not None:
            job.about["endpoint"] = batch.endpoint = batch.endpoint or CHAT
            raw |= batch.endpoint == COMPLETIONS
        encoder = PromptEncoder(job.model, raw, job.notes)
        if self.system and encoder.template is None:
            raise usage_error(
                f"{option('system')} needs a chat template, and these prompts get none.",
                "Put the text into each prompt.",
            )
        return encoder

    @staticmethod
    def results(about: Mapping[str, Any]) -> TaskResults:
        """Give the columns ``answer``, ``finish_reason`` and ``completion_tokens``."""
        decoder, lines = AnswerDecoder(about), None
        if about.get("batch_file"):
            lines = partial(response_lines, partial(response_body, about))
        return TaskResults("tokens", decoder.columns, fault=decoder.fault, json_lines=lines)
