"""The task ``generate``: prompts become tokens on the publisher, one unit for each answer.

``requests`` reads prompts and OpenAI batch files, with ``prompt_template`` and ``formats``.
``tokenizer`` applies the model's chat template, whose switch ``thinking`` sets, and ``pictures``
adds those. ``seq2seq`` is for encoder-decoder models. ``units`` writes the job. ``answers`` decodes
the results, for ``fields`` and ``responses``.
"""

from __future__ import annotations

import os
import re
from collections.abc import Generator, Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.core.model.decoding import TOKENS_MAX
from p2pfleet.extras import require
from p2pfleet.tables.inputs.formats import is_table
from p2pfleet.tables.inputs.formats.table import add_note, matching
from p2pfleet.tables.inputs.row_index import TaskResults
from p2pfleet.tasks.builder import JobBuilder
from p2pfleet.tasks.generate.answers import (
    COMPLETION_TOKENS,
    CUT_FIELDS,
    DOUBTS,
    FINISH_REASON,
    REASONING,
    REASONING_TOKENS,
    AnswerDecoder,
)
from p2pfleet.tasks.generate.fields import ANSWER, fields_of
from p2pfleet.tasks.generate.formats import AnswerFormat, option_format
from p2pfleet.tasks.generate.pictures.cells import (
    PICTURE_FILES,
    SHORT_CHUNKS,
    PictureCells,
    is_picture,
)
from p2pfleet.tasks.generate.prompt_template import PromptTemplate
from p2pfleet.tasks.generate.requests import (
    RANGES,
    Request,
    RequestReader,
    check_decoding,
    checked_stops,
)
from p2pfleet.tasks.generate.responses import response_body
from p2pfleet.tasks.generate.seq2seq import Languages
from p2pfleet.tasks.generate.settings import ModelSettings
from p2pfleet.tasks.generate.thinking import TAGS, Thinking
from p2pfleet.tasks.generate.tokenizer import PromptEncoder
from p2pfleet.tasks.generate.units import DEFAULT_ANSWER_TOKENS, DEFAULT_THINKING_TOKENS, UnitWriter
from p2pfleet.tasks.input_medium import beginning
from p2pfleet.tasks.listing import Listing, resolved
from p2pfleet.tasks.long_rows import usual_tokens
from p2pfleet.tasks.medium import CHUNK_TEXTS, PICTURE_ENCODER, TEXT_ENCODER, TEXTS, Medium
from p2pfleet.tasks.openai_batch import (
    CHAT,
    CHOICE,
    COMPLETIONS,
    CUSTOM_ID,
    PROMPT_TOKENS,
    RESPONSES,
    response_lines,
)
from p2pfleet.tasks.options import GenerateOptions
from p2pfleet.tasks.pages.media import text_medium
from p2pfleet.tasks.pages.split import with_pages, without_pages
from p2pfleet.tasks.sources import BadItem, names_a_column, read_source
from p2pfleet.tasks.task import Task, register
from p2pfleet.tasks.text.encoder import read_text_file

if TYPE_CHECKING:
    from p2pfleet.tasks.generate.pictures.sight import Sight

__all__ = ["DEFAULT_ANSWER_TOKENS", "Generate"]

BYTES_A_TOKEN = 4
_ASKS_FOR_READING = re.compile(
    r"(?i)transcri|\bocr\b|\bconvert\b|\b(read|extract) (all|the text|this page|the page)"
)
CHECKED_REQUESTS = 50_000
"""So much of a batch file is checked before any work. It is the most that OpenAI takes."""


def _asks_for_reading(prompt: str, encoder: PromptEncoder) -> bool:
    return bool(_ASKS_FOR_READING.search(prompt)) or encoder.has_token("<doctag>")


@register
@dataclass(frozen=True, kw_only=True)
class Generate(GenerateOptions, Task):
    """Answer each prompt with a language model. ``None`` follows a batch file's requests."""

    kind = "generate"
    packages = ("pyarrow",)
    models = ("language model", "encoder-decoder model")

    _format: AnswerFormat | None = field(init=False, repr=False, compare=False)
    _prompt: str | None = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        super().__post_init__()
        for name in RANGES:
            if (value := getattr(self, name)) is not None or name == "seed":
                check_decoding(name, value, option(name))
        checked_stops(self.stop, option("stop"))
        if not isinstance(self.think, bool | None):
            raise usage_error(f"{option('think')} cannot be {self.think!r}.", "Give True or False.")
        prompt = option("prompt" if self.prompt_file is None else "prompt_file")
        for first, second, given in (
            (option("prompt"), prompt, None not in (self.prompt, self.prompt_file)),
            (prompt, option("column"), self.column and (self.prompt or self.prompt_file)),
            (
                option("choices"),
                option("choices_file"),
                self.choices is not None and self.choices_file,
            ),
            (option("think", True), option("raw", True), self.think and self.raw),
        ):
            if given:
                raise usage_error(f"{first} and {second} cannot be combined.", "Give one of them.")
        text = self.prompt
        if self.prompt_file is not None:
            text = read_text_file(self.prompt_file, "prompt_file")
        elif isinstance(text, os.PathLike):
            text = read_text_file(text, "prompt")
        elif not isinstance(text, str | None):
            raise usage_error(f"{prompt} cannot be {text!r:.80}.", "Give a string or a Path.")
        object.__setattr__(self, "_prompt", text)
        if self.choices_file is None:
            form = option_format(self.schema, self.choices)
        else:
            form = option_format(self.schema, Path(self.choices_file), "choices_file")
        object.__setattr__(self, "_format", form)

    def check(self, source: object, sheet: str | None, header: int | str | None) -> int | None:
        """Read the first rows, or ``CHECKED_REQUESTS``, unless that would use them up."""
        is_stored = isinstance(source, str | os.PathLike | list | tuple)
        if not is_stored and not (is_table(source) and hasattr(source, "__len__")):
            return None
        lengths = [n for one in self._first(source, sheet, header)[0] for n in self._lengths(one)]
        most = usual_tokens(lengths or [0])
        return max((one for one in lengths if one <= most), default=None)

    def encoder(
        self, source: object, sheet: str | None, header: int | str | None, output: Path | None
    ) -> tuple[str, object]:
        """Say whether the first prompts have pictures; see :meth:`Task.encoder`."""
        if is_table(source) and isinstance(source, Iterator):
            return PICTURE_ENCODER if self.pictures else TEXT_ENCODER, source
        start, source = beginning(source)
        requests, reader = self._first(start, sheet, header)
        with closing(requests):
            any(reader.pictures.encoder != TEXT_ENCODER for _ in requests)
        return reader.pictures.encoder, source

    def _first(
        self, source: object, sheet: str | None, header: int | str | None
    ) -> tuple[Generator[Request], RequestReader]:
        """Return the first requests, and their reader."""
        reader = self._reader((), [], PictureCells("", self.pictures, []))
        medium = self._of_files(source, reader) or TEXTS
        how: dict[str, Any] = {"choose": reader.column, "sheet": sheet, "header": header}

        def read() -> Generator[Request]:
            columns = {"column": self.column}
            chunks = read_source(source, columns, [], medium=medium, names=reader.names, **how)
            if medium.split and medium.suffixes != PICTURE_FILES.suffixes:
                chunks = medium.load(medium.split(chunks))
            with closing(chunks):
                for chunk in islice(chunks, CHECKED_REQUESTS // CHUNK_TEXTS + 1):
                    yield from reader.read(chunk)
                    if reader.batch is None:
                        break
                    if reader.batch.endpoint == RESPONSES and (self.n or 1) > 1:
                        raise usage_error(
                            f"{option('n')} does not apply to {RESPONSES}, which has one answer.",
                            "Leave it out, or repeat the requests.",
                        )

        return read(), reader

    def _of_files(self, source: object, reader: RequestReader) -> Medium | None:
        """Return the medium of files with pages: their texts if the prompt asks, or else pictures.

        Without a prompt, a folder's texts or tables come first.
        """
        by_column = names_a_column({"column": self.column}, reader.names)
        if matching("text", reader.names):
            is_paged = text_medium(source, by_column).split is not None
            return text_medium(source, by_column, self.pages) if is_paged else None
        if self._prompt is None:
            with suppress(P2pfleetError):
                if isinstance(found := resolved(source, TEXTS, by_column), Listing):
                    _ = found.groups
                return None
        with suppress(P2pfleetError):
            if isinstance(found := resolved(source, PICTURE_FILES, by_column), Listing):
                is_first = is_picture(next(found.files())[1])
                return with_pages(PICTURE_FILES, self.pages) if is_first else None
        return None

    def _lengths(self, request: Request) -> Iterator[int]:
        """Estimate the tokens of each prompt with its answer, without the model's tokenizer."""
        usual = DEFAULT_THINKING_TOKENS if self.think else DEFAULT_ANSWER_TOKENS
        limit = int(min(filter(None, (request.max_tokens, self.max_tokens)), default=usual))
        for messages in request.prompts:
            if not isinstance(messages, BadItem):
                size = sum(len(one["content"].encode(errors="replace")) for one in messages)
                yield min(TOKENS_MAX, size // BYTES_A_TOKEN + limit)

    def _reader(
        self, own_stop: tuple[str, ...], notes: list[str], pictures: PictureCells
    ) -> RequestReader:
        """Return a new reader. ``own_stop`` has the model's stop strings."""
        options = {name: getattr(self, name) for name in (*RANGES, "think")}
        stop = checked_stops(self.stop, option("stop")) or (() if self._format else own_stop)
        options.update(stop=stop, n=self.n and int(self.n), format=self._format)
        template = None if self._prompt is None else PromptTemplate(self._prompt, pictures)
        return RequestReader(self.column, template, self.system, options, notes, pictures)

    def prepare(self, job: JobBuilder) -> None:
        """Write one unit for each answer, and set the job's decoding. The model stays as it is."""
        with ExitStack() as closings:
            sight = None
            if job.model.file("pictures.json") is not None:
                require("PIL", "reading pictures")
                from p2pfleet.tasks.generate.pictures.sight import Sight

                sight = closings.enter_context(closing(Sight(job.model, self)))
            self._write(job, sight)

    def _write(self, job: JobBuilder, sight: Sight | None) -> None:
        settings = ModelSettings(job.model)
        pictures = PictureCells("" if sight else job.model.name, self.pictures, job.warnings)
        reader, writer = self._reader(settings.stop, job.notes, pictures), None
        medium = self._of_files(job.source, reader) or self._of_cells(sight is not None)
        columns = {"column": self.column}
        for chunk in job.read(columns, medium, choose=reader.column, names=reader.names):
            requests = list(reader.read(chunk))
            for form in filter(None, dict.fromkeys(one.format for one in requests)):
                for text in form.plan.notes:
                    add_note(job.notes, text)
            if writer is None:
                writer = self._writer(job, reader, settings, sight)
            writer.write(chunk, requests)
        if writer is not None:
            writer.finish()
            job.notes += reader.template.notes() if reader.template else ()

    def _of_cells(self, sees: bool) -> Medium:
        if sees and self.pictures is not False:
            return with_pages(SHORT_CHUNKS, self.pages)
        return without_pages(SHORT_CHUNKS if sees else TEXTS, self.pages)

    def _remark(
        self, job: JobBuilder, reader: RequestReader, settings: ModelSettings, sampled: bool
    ) -> None:
        """Name the options and the model's settings that do not work as a user may expect."""
        job.notes += reader.template.notes(finished=False) if reader.template else ()
        job.notes += settings.notes(reader.stated)
        job.assumptions += settings.warnings(sampled)
        if not sampled and (self.top_p is not None or self.seed):
            job.notes.append(
                f"{option('top_p')} and {option('seed')} have no effect without a temperature "
                "above 0"
            )
        if any("\\n" in one for one in reader.usual.stop):
            job.notes.append(
                f"\\n in {option('stop')} is a backslash and a letter; a shell writes a line break "
                "as $'\\n'"
            )

    def _writer(
        self, job: JobBuilder, reader: RequestReader, settings: ModelSettings, sight: Sight | None
    ) -> UnitWriter:
        """Describe the job and return its writer, once the first requests have been read."""
        job.about.update(model=job.model.name, batch_file=bool(reader.batch))
        job.about.update(stop=reader.usual.stop, n=reader.usual.n)
        raw = self.raw
        if (batch := reader.batch) is not None:
            job.about["endpoint"] = batch.endpoint = batch.endpoint or CHAT
            raw |= batch.endpoint == COMPLETIONS
        languages = Languages(self.source_language, self.target_language)
        encoder = PromptEncoder(job.model, raw, job.notes, languages)
        if self.system and encoder.template is None:
            raise usage_error(
                f"{option('system')} needs a chat template, and these prompts get none.",
                "Put the text into each prompt.",
            )
        told = f"{self.system} {self._prompt}"
        known = [tags for tags in TAGS if tags[0] in told or encoder.has_token(tags[1])]
        thinking = Thinking(job.model.name, encoder.template, self.think, job.assumptions, known)
        taken = ["error", PROMPT_TOKENS, FINISH_REASON, COMPLETION_TOKENS]
        taken += [ANSWER, CUSTOM_ID, CHOICE] if batch else ([CHOICE] if reader.usual.n > 1 else [])
        if thinking.may_reason(self._format is not None, bool(batch)):
            job.about["tags"] = thinking.tags
            taken += [REASONING, REASONING_TOKENS]
        if self._format.plan.can_cut if self._format else batch:  # any later request may
            job.about["can_cut"] = True
            taken.append(CUT_FIELDS)
        if form := self._format:
            if self.choices_file or isinstance(self.choices, os.PathLike):  # a header would be one
                first, *_, last = form.choices
                job.notes.append(f"read {len(form.choices)} choices, from {first!r} to {last!r}")
            fields = [] if form.choices else fields_of(form.normalized, taken)
            job.about.update(format=(form.schema_text, form.choices), fields=fields)
            job.notes += (
                f"the field {one.key!r} is written as {one.column!r}: the results use that name"
                for one in fields
                if one.key not in (None, one.column)
            )
        elif sight and _asks_for_reading(told, encoder):
            job.about["reads"] = True
        remark = partial(self._remark, job, reader, settings)
        return UnitWriter(
            job, encoder, thinking, self.max_tokens, self.seed, self.hint, remark, sight
        )

    @staticmethod
    def results(about: Mapping[str, Any]) -> TaskResults:
        """Give ``answer`` or the schema's fields, and the other columns of an ``AnswerDecoder``."""
        decoder, lines = AnswerDecoder(about), None
        if about.get("batch_file"):
            lines = partial(response_lines, partial(response_body, about))
        return TaskResults(
            "tokens", decoder, None, decoder.fault, lines, "probabilities", doubts=DOUBTS
        )
