"""Write the units and the row index of a generation job."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import chain
from pathlib import Path

import pyarrow as pa

from p2pfleet.adapters.inputs.answer_text import CUSTOM_ID, PROMPT_TOKENS
from p2pfleet.adapters.inputs.bundle_file import SUFFIX, write_bundles
from p2pfleet.adapters.inputs.row_index import RowIndexWriter
from p2pfleet.adapters.models import ModelSource
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.wire.generation import prompt_bundle
from p2pfleet.jobs.tasks.generation.requests import Request, RequestReader
from p2pfleet.jobs.tasks.generation.tokenizer import PromptEncoder
from p2pfleet.jobs.tasks.options import (
    DEFAULT_ANSWER_TOKENS,
    BadItem,
    Generate,
    PreparedTask,
    job_name,
    refusal,
)
from p2pfleet.jobs.tasks.sources import Chunk, read_source


def prepare_generation(
    task: Generate,
    model: ModelSource,
    source: object,
    folder: Path,
    progress: Callable[[int], None],
) -> PreparedTask:
    """Do the work of ``prepare_task`` for :class:`Generate`."""
    notes: list[str] = []
    encoder, reader = PromptEncoder(model, task.raw, notes), RequestReader(task, notes)
    if task.system and encoder.template is None:
        raise refusal("--system needs a chat template.", "Put the text into each prompt.")
    inputs, rows = folder / f"prompts{SUFFIX}", folder / "rows.arrow"
    chunks = read_source(source, task.column, notes, pictures=False, choose=reader.column)
    with closing(chunks):
        first = next(chunks, None)
        if first is None:
            raise refusal("the input has no rows.", "Give at least one prompt.")
        about = {
            "kind": "generate", "model": model.name, "batch_file": reader.is_batch,
            "end_tokens": encoder.end_tokens, "tokenizer": encoder.packed,
        }  # fmt: skip
        with RowIndexWriter(rows, about) as index:
            units = _Units(task, reader, encoder, index)

            def bundles() -> Iterator[bytes]:
                for chunk in chain([first], chunks):
                    yield from units.add(chunk)
                    progress(index.count)

            write_bundles(inputs, bundles())
    if not units.count:
        raise refusal(f"no prompt can be used; {units.first_fault}.", "Check the input.")
    temperature, top_p = reader.sampling("temperature"), reader.sampling("top_p")
    if not temperature and (task.top_p is not None or task.seed):
        notes.append("--top-p and --seed have no effect without a temperature above 0")
    if encoder.escaped:
        notes.append(f"special tokens in {encoder.escaped:,} of the prompts are read as plain text")
    decoding = Decoding(
        units.longest, encoder.end_tokens, round(temperature * 10**6),
        max(1, round(top_p * 10**6)), int(task.seed),
    )  # fmt: skip
    return PreparedTask(
        model.onnx, inputs, rows, job_name("generate", model.name), index.count, tuple(notes),
        tuple(units.warnings()), index.count - units.count, units.count, decoding,
    )  # fmt: skip


class _Units:
    """Makes one unit of each usable prompt, and records every row in the index."""

    def __init__(
        self, task: Generate, reader: RequestReader, encoder: PromptEncoder, index: RowIndexWriter
    ) -> None:
        self.count = self.longest = self._shortened = 0
        self.first_fault = ""
        self._task, self._reader, self._encoder, self._index = task, reader, encoder, index

    def add(self, chunk: Chunk) -> Iterator[bytes]:
        start, context = self._index.count, self._encoder.context
        requests = list(self._reader.read(chunk, start))
        usable = [one.messages for one in requests if isinstance(one, Request)]
        encoded = iter(self._encoder.encode(usable))
        units: list[int | None] = [None] * len(requests)
        lengths = units.copy()
        errors: dict[int, str] = {}
        for at, request in enumerate(requests):
            tokens = request if isinstance(request, BadItem) else next(encoded)
            if not isinstance(tokens, BadItem) and len(tokens) >= context:
                tokens = BadItem(
                    f"the prompt has {len(tokens):,} tokens, which leaves no room for an answer in "
                    f"the model's context of {context:,}"
                )
            if isinstance(tokens, BadItem):
                errors[at] = str(tokens)
                self.first_fault = self.first_fault or f"{chunk.name(at, start + at)}: {tokens}"
                continue
            assert isinstance(request, Request)
            limits = filter(None, (request.max_tokens, self._task.max_tokens))
            asked = int(min(limits, default=DEFAULT_ANSWER_TOKENS))
            limit = min(asked, context - len(tokens))
            self._shortened += limit < asked
            self.longest = max(self.longest, limit)
            units[at], lengths[at] = self.count, len(tokens)
            self.count += 1
            yield prompt_bundle(tokens, limit, start + at if request.seed is None else request.seed)
        columns = self._columns(chunk.columns, lengths)
        self._index.add(columns, units, [0] * len(units), errors, source=chunk.source)

    def _columns(self, given: pa.RecordBatch, lengths: list[int | None]) -> pa.RecordBatch:
        names: list[str] = given.schema.names
        if self._reader.is_batch:
            place = [name.lower() for name in names].index(CUSTOM_ID)
            given = pa.record_batch({CUSTOM_ID: given.column(place)})
        elif PROMPT_TOKENS in names:
            free = PROMPT_TOKENS
            while free in names:
                free = f"input_{free}"
            given = given.rename_columns([free if one == PROMPT_TOKENS else one for one in names])
        return given.append_column(PROMPT_TOKENS, pa.array(lengths, pa.int64()))

    def warnings(self) -> Iterator[str]:
        if self._shortened:
            yield (
                f"the model's context of {self._encoder.context:,} tokens lowers the token limit "
                f"of {self._shortened:,} of the answers."
            )
        if failed := self._index.count - self.count:
            yield (
                f"{failed:,} of {self._index.count:,} rows cannot be used and get no result; the "
                f"first is {self.first_fault}."
            )
