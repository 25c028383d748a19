"""Write requests as the units and rows of a generation job."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace

from p2pfleet.adapters.inputs.row_index import ROW_DATA
from p2pfleet.adapters.inputs.tables.table import add_note
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.wire.generation import UnitDecoding, prompt_bundle
from p2pfleet.jobs.tasks.builder import JobBuilder, Place
from p2pfleet.jobs.tasks.generate.chat_template import Messages
from p2pfleet.jobs.tasks.generate.requests import Request
from p2pfleet.jobs.tasks.generate.tokenizer import PromptEncoder
from p2pfleet.jobs.tasks.openai_batch import PROMPT_TOKENS, custom_ids, repeated
from p2pfleet.jobs.tasks.sources import BadItem, Chunk

DEFAULT_ANSWER_TOKENS = 256
ENCODED_ROWS, ENCODED_BYTES = 4_096, 4 * 2**20
CHOICE = "choice"
_STREAM_STEP = 0x9E3779B97F4A7C15
"""Keeps the streams of a request's answers apart from those of other rows and small seeds."""


class UnitWriter:
    """Writes one row for each answer. ``max_tokens`` and ``seed`` are the task's options.

    The job samples like its first unit. A unit that differs or has stop strings carries its own
    decoding, which older volunteers cannot run.

    Attributes:
        sampled: Some unit has a temperature above 0.
    """

    def __init__(
        self, job: JobBuilder, encoder: PromptEncoder, max_tokens: int | None, seed: int
    ) -> None:
        self.sampled = False
        self._job, self._encoder, self._max_tokens, self._seed = job, encoder, max_tokens, seed
        self._sampling: tuple[int, int] | None = None
        self._waiting: list[tuple[Chunk, Sequence[Request]]] = []
        self._prompts: list[Messages] = []
        self._size = self._requests = self._longest = self._shortened = self._continued = 0
        job.about.update(end_tokens=encoder.end_tokens, tokenizer=encoder.packed)
        job.about["vocabulary"] = encoder.vocabulary
        job.about["continues"] = encoder.template is None

    def write(self, chunk: Chunk, requests: Sequence[Request]) -> None:
        """Add the units and rows of ``chunk``, which has one row for each request.

        Later chunks are encoded several at a time, because the chat template starts a process.
        """
        self._waiting.append((chunk, requests))
        usable = [one for each in requests for one in each.prompts if not isinstance(one, BadItem)]
        self._prompts += usable
        self._size += chunk.columns.nbytes + sum(len(m["content"]) for one in usable for m in one)
        rows = sum(len(requests) for _, requests in self._waiting)
        if rows >= min(self._requests, ENCODED_ROWS) or self._size >= ENCODED_BYTES:
            self._flush()

    def _flush(self) -> None:
        encoded = iter(self._encoder.encode(self._prompts))
        for chunk, requests in self._waiting:
            self._write(chunk, requests, encoded)
        self._waiting, self._prompts, self._size = [], [], 0

    def _write(
        self, chunk: Chunk, requests: Sequence[Request], encoded: Iterator[list[int] | BadItem]
    ) -> None:
        job = self._job
        places: list[Place] = []
        own: dict[str, list[int | str | None]] = {CHOICE: [], PROMPT_TOKENS: [], ROW_DATA: []}
        counts = [len(request.prompts) * request.n for request in requests]
        for number, (request, count) in enumerate(zip(requests, counts, strict=True)):
            own[CHOICE] += range(count) if count > 1 else [None]
            seed = self._requests + number if request.seed is None else request.seed
            streams = ((seed + choice * _STREAM_STEP) % 2**63 for choice in range(count))
            for prompt in request.prompts:
                tokens = prompt if isinstance(prompt, BadItem) else self._fitting(next(encoded))
                length = data = None
                if isinstance(prompt, BadItem) or isinstance(tokens, BadItem):
                    assert isinstance(tokens, BadItem)
                    places += [tokens] * request.n
                else:
                    begun = prompt[-1]["role"] == "assistant"
                    self._continued += begun
                    continues = begun or job.about["continues"]
                    places += self._units(request, tokens, continues, streams)
                    length, data = len(tokens), self._data(request, continues)
                own[PROMPT_TOKENS] += [length] * request.n
                own[ROW_DATA] += [data] * request.n
        if job.about["batch_file"]:
            chunk = replace(chunk, columns=custom_ids(chunk.columns))
        job.add_rows(repeated(chunk, self._requests, counts, [], own), places)
        self._requests += len(requests)

    def finish(self) -> None:
        """Set the job's decoding, and say what was done to the prompts."""
        self._flush()
        job, encoder = self._job, self._encoder
        if escaped := encoder.escaped:
            job.notes.append(f"special tokens in {escaped:,} of the prompts are read as plain text")
        if self._continued:
            job.notes.append(
                f"the last message in {self._continued:,} of the prompts is the assistant's, and "
                "is continued; remove it to get a new answer"
            )
        if self._shortened:
            job.warnings.append(
                f"the model's context of {encoder.context:,} tokens lowers the token limit of "
                f"{self._shortened:,} of the answers."
            )
        if self._sampling is not None:
            sampling = *self._sampling, int(self._seed)
            job.decoding = Decoding(self._longest, encoder.end_tokens, *sampling)

    def _fitting(self, tokens: list[int] | BadItem) -> list[int] | BadItem:
        if isinstance(tokens, BadItem) or len(tokens) < self._encoder.context:
            return tokens
        return BadItem(
            f"the prompt has {len(tokens):,} tokens, which leaves no room for an answer in the "
            f"model's context of {self._encoder.context:,}"
        )

    def _units(
        self, request: Request, tokens: list[int], continues: bool, streams: Iterator[int]
    ) -> Sequence[Place]:
        """Add the units of one prompt, and return the place of each of its answers."""
        limits = filter(None, (request.max_tokens, self._max_tokens))
        asked = int(min(limits, default=DEFAULT_ANSWER_TOKENS))
        limit = min(asked, self._encoder.context - len(tokens))
        self._shortened += request.n * (limit < asked)
        self._longest = max(self._longest, limit)
        sampling = round(request.temperature * 10**6), max(1, round(request.top_p * 10**6))
        self._sampling = self._sampling or sampling
        self.sampled |= sampling[0] > 0
        stops = self._encoder.speller.sequences(request.stop, continues)
        own = UnitDecoding(*sampling, stops) if stops or sampling != self._sampling else None
        shared = 1 if sampling[0] else request.n
        if shared > 1:
            add_note(self._job.notes, "at temperature 0, all answers to a prompt are equal")
        bundles = (
            prompt_bundle(tokens, limit, next(streams), own) for _ in range(request.n // shared)
        )
        return [(self._job.add_unit(bundle), 0) for bundle in bundles] * shared

    def _data(self, request: Request, continues: bool) -> str | None:
        """Return what decoding a row's answer needs to know beyond the job's description."""
        about = self._job.about
        own = {"stop": request.stop, "continues": continues, "n": request.n}
        differing = {key: value for key, value in own.items() if value != about[key]}
        return json.dumps(differing) if differing else None
