"""The task ``generate``: prompts become tokens on the publisher, one unit for each.

``requests`` reads prompts and OpenAI batch files, ``tokenizer`` applies the model's
``chat_template``, and ``answers`` decodes the results.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from p2pfleet.adapters.inputs.row_index import TaskResults
from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.wire.generation import prompt_bundle
from p2pfleet.jobs.tasks.builder import JobBuilder, Place
from p2pfleet.jobs.tasks.generate.answers import CUSTOM_ID, PROMPT_TOKENS, AnswerDecoder, batch_line
from p2pfleet.jobs.tasks.generate.requests import RANGES, Request, RequestReader, check_decoding
from p2pfleet.jobs.tasks.generate.tokenizer import PromptEncoder
from p2pfleet.jobs.tasks.sources import BadItem
from p2pfleet.jobs.tasks.task import Task, register

if TYPE_CHECKING:
    import pyarrow as pa

DEFAULT_ANSWER_TOKENS = 256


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
        if not isinstance(self.system, str):
            raise usage_error(f"{option('system')} cannot be {self.system!r}.", "Give a string.")

    def prepare(self, job: JobBuilder) -> None:
        """Write one unit for each prompt, and set the job's decoding. The model stays as it is."""
        encoder = PromptEncoder(job.model, self.raw, job.notes)
        sampling = {"temperature": self.temperature, "top_p": self.top_p}
        reader = RequestReader(self.column, self.system, sampling, job.notes)
        if self.system and encoder.template is None:
            raise usage_error(
                f"{option('system')} needs a chat template.", "Put the text into each prompt."
            )
        longest = shortened = 0
        for chunk in job.read({"column": self.column}, choose=reader.column):
            job.about.update(model=job.model.name, batch_file=reader.is_batch)
            job.about.update(end_tokens=encoder.end_tokens, tokenizer=encoder.packed)
            requests = list(reader.read(chunk, job.count))
            usable = [one.messages for one in requests if isinstance(one, Request)]
            encoded = iter(encoder.encode(usable))
            places: list[Place] = []
            lengths: list[int | None] = [None] * len(requests)
            for at, request in enumerate(requests):
                tokens = request if isinstance(request, BadItem) else next(encoded)
                if not isinstance(tokens, BadItem) and len(tokens) >= encoder.context:
                    tokens = BadItem(
                        f"the prompt has {len(tokens):,} tokens, which leaves no room for an "
                        f"answer in the model's context of {encoder.context:,}"
                    )
                if isinstance(tokens, BadItem):
                    places.append(tokens)
                    continue
                assert isinstance(request, Request)
                limits = filter(None, (request.max_tokens, self.max_tokens))
                asked = int(min(limits, default=DEFAULT_ANSWER_TOKENS))
                limit = min(asked, encoder.context - len(tokens))
                shortened += limit < asked
                longest, lengths[at] = max(longest, limit), len(tokens)
                seed = job.count + at if request.seed is None else request.seed
                places.append((job.add_unit(prompt_bundle(tokens, limit, seed)), 0))
            columns = _carried(chunk.columns, lengths, reader.is_batch)
            job.add_rows(replace(chunk, columns=columns), places)
        temperature, top_p = reader.sampling("temperature"), reader.sampling("top_p")
        if not temperature and (self.top_p is not None or self.seed):
            job.notes.append(
                f"{option('top_p')} and {option('seed')} have no effect without a temperature "
                "above 0"
            )
        if escaped := encoder.escaped:
            job.notes.append(f"special tokens in {escaped:,} of the prompts are read as plain text")
        if shortened:
            job.warnings.append(
                f"the model's context of {encoder.context:,} tokens lowers the token limit of "
                f"{shortened:,} of the answers."
            )
        millionths = round(temperature * 10**6), max(1, round(top_p * 10**6))
        job.decoding = Decoding(longest, encoder.end_tokens, *millionths, int(self.seed))

    @staticmethod
    def results(about: Mapping[str, Any]) -> TaskResults:
        """Give the columns ``answer``, ``finish_reason`` and ``completion_tokens``."""
        decoder = AnswerDecoder(about)
        json_row = partial(batch_line, about["model"]) if about.get("batch_file") else None
        return TaskResults("tokens", decoder.columns, fault=decoder.fault, json_row=json_row)


def _carried(given: pa.RecordBatch, lengths: list[int | None], is_batch: bool) -> pa.RecordBatch:
    """Return the columns to carry over into the results, with the prompts' lengths."""
    import pyarrow as pa

    names: list[str] = given.schema.names
    if is_batch:
        place = [name.lower() for name in names].index(CUSTOM_ID)
        given = pa.record_batch({CUSTOM_ID: given.column(place)})
    elif PROMPT_TOKENS in names:
        free = PROMPT_TOKENS
        while free in names:
            free = f"input_{free}"
        given = given.rename_columns([free if one == PROMPT_TOKENS else one for one in names])
    return given.append_column(PROMPT_TOKENS, pa.array(lengths, pa.int64()))
