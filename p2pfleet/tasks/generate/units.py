"""Write requests as the units and rows of a generation job."""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from p2pfleet.core.errors import anew_option
from p2pfleet.core.model.amounts import PROMPTS
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.rules.terms import FIRST_PART_ANSWERS
from p2pfleet.core.wire.generation import UnitDecoding, prompt_bundle
from p2pfleet.tables.inputs.formats.table import add_note
from p2pfleet.tables.inputs.row_index import ROW_DATA
from p2pfleet.tasks.builder import JobBuilder, RowLocation
from p2pfleet.tasks.generate.answers import ASKED, CONTEXT, OPENED, REQUEST, USUAL
from p2pfleet.tasks.generate.formats import AnswerFormat
from p2pfleet.tasks.generate.pictures.cells import Shown, page_of, pictures_in
from p2pfleet.tasks.generate.requests import Request
from p2pfleet.tasks.generate.thinking import Thinking, switched
from p2pfleet.tasks.generate.tokenizer import PromptEncoder
from p2pfleet.tasks.long_rows import usual_tokens
from p2pfleet.tasks.openai_batch import CHOICE, PROMPT_TOKENS, custom_ids, repeated
from p2pfleet.tasks.row_keys import Unlimited, key_of
from p2pfleet.tasks.sources import BadItem, Chunk
from p2pfleet.tasks.task_input import Size
from p2pfleet.tasks.text.chat_template import Conversation, Messages

if TYPE_CHECKING:
    from p2pfleet.tasks.generate.pictures.sight import Sight

DEFAULT_ANSWER_TOKENS, DEFAULT_THINKING_TOKENS, DEFAULT_PICTURE_TOKENS = 256, 2_048, 4_096
PICTURE_BYTES = 2**19
"""What a waiting picture counts for. Loading it takes longer than starting the template."""
PICTURE_ANSWERS = 64
"""A picture fills a part like so many answers, so that volunteers start after a few pages."""
ENCODED_ROWS, ENCODED_BYTES = 4_096, 4 * 2**20
_STREAM_STEP = 0x9E3779B97F4A7C15
"""Keeps the streams of a request's answers apart from those of other rows and small seeds."""


class _Prompt(NamedTuple):
    conversation: Conversation
    think: bool | None


class _Unit(NamedTuple):
    bundle: bytes
    key: bytes
    unlimited: Unlimited
    tokens: int
    """The prompt and its limit; 0 for a blank page, which says nothing of the usual length."""


def _key(tokens: list[int], settings: list[object], noise: object, limit: int | None) -> bytes:
    return key_of(json.dumps([tokens, [limit, *settings], noise]).encode())


def _stand_in(request: Request) -> Request:
    """Every row with a result has a unit. Blank pages share one of a single token."""
    return replace(request, max_tokens=1, format=None, stop=())


class UnitWriter:
    """Writes one row for each answer. ``max_tokens``, ``seed`` and ``hint`` are the task's options.

    The job samples like its first unit. A unit that differs or has stop strings carries its own
    decoding. Each part has the token limit and the masks of all
    prompts so far, so a retry can use those of the last one. ``remark`` adds the task's notes to
    each part, given whether any unit has a temperature above 0.
    """

    def __init__(
        self,
        job: JobBuilder,
        encoder: PromptEncoder,
        thinking: Thinking,
        max_tokens: int | None,
        seed: int,
        hint: bool,
        remark: Callable[[bool], None],
        sight: Sight | None = None,
    ) -> None:
        self._sampled, self._remark, self._sight = False, remark, sight
        self._job, self._encoder, self._max_tokens, self._seed = job, encoder, max_tokens, seed
        self._thinking, self._hint = thinking, hint and encoder.template is not None
        self._sampling: tuple[int, int] | None = None
        self._waiting: list[tuple[Chunk, Sequence[Request]]] = []
        self._prompts: list[_Prompt] = []
        self._masks: dict[tuple[AnswerFormat, bool], int] = {}
        self._size = self._requests = self._longest = self._shortened = self._continued = 0
        job.about.update(end_tokens=encoder.end_tokens, tokenizer=encoder.packed, masks=2)
        job.about["vocabulary"] = encoder.vocabulary
        job.about["amounts"] = PROMPTS
        job.about["continues"] = encoder.continues
        job.about |= {"has_source": True} if encoder.seq2seq else {}

    def write(self, chunk: Chunk, requests: Sequence[Request]) -> None:
        """Add the units and rows of ``chunk``, which has one row for each request.

        Later chunks are encoded several at a time, because the chat template starts a process.
        """
        self._waiting.append((chunk, requests))
        self._size += chunk.columns.nbytes
        for request in requests:
            for messages in request.prompts:
                if not isinstance(messages, BadItem):
                    self._prompts.append(self._prompt(request, messages))
                    self._size += sum(len(one["content"]) for one in messages)
                    self._size += PICTURE_BYTES * len(pictures_in(messages))
        rows = sum(len(requests) for _, requests in self._waiting)
        if rows >= min(self._requests, ENCODED_ROWS) or self._size >= ENCODED_BYTES:
            self._flush()

    def _prompt(self, request: Request, messages: Messages) -> _Prompt:
        if request.format and self._hint:
            messages = request.format.described(messages)
        think = self._thinking.decide(request.values, request.format is not None)
        return _Prompt(Conversation(messages, {**request.values, **switched(think)}), think)

    def _keep_date(self, first: Sequence[Conversation]) -> None:
        """Give the template the time of an earlier run with this model, if it asks for the time."""
        template = self._encoder.template
        if template is not None and "strftime_now" in template.source:
            key = hashlib.sha256(json.dumps([template.source, first]).encode()).hexdigest()[:16]
            today = template.now[:10]
            template.now = self._job.earlier_mark(key) or template.now
            if template.now[:10] != today:
                self._job.notes.append(
                    f"the chat template gets the date of the earlier run, {template.now[:10]}, so "
                    f"that its answers can be reused; {anew_option()} gives it today's"
                )
            self._job.about["resume_mark"] = f"{key} {template.now}"

    def _flush(self) -> None:
        conversations = [one.conversation for one in self._prompts]
        if not self._requests:
            self._keep_date(conversations[:1])
        encoded = zip(self._prompts, self._encoder.encode(conversations), strict=True)
        for chunk, requests in self._waiting:
            self._write(chunk, requests, encoded)
        self._waiting, self._prompts, self._size = [], [], 0

    def _write(
        self,
        chunk: Chunk,
        requests: Sequence[Request],
        encoded: Iterator[tuple[_Prompt, list[int] | BadItem]],
    ) -> None:
        job = self._job
        answers: list[tuple[_Unit | BadItem, int]] = []  # each with its number of rows
        own: dict[str, list[int | str | None]] = {CHOICE: [], PROMPT_TOKENS: [], ROW_DATA: []}
        counts = [len(request.prompts) * request.n for request in requests]
        for number, (request, count) in enumerate(zip(requests, counts, strict=True)):
            own[CHOICE] += range(count) if count > 1 else [None]
            seed = self._requests + number if request.seed is None else request.seed
            streams = ((seed + choice * _STREAM_STEP) % 2**63 for choice in range(count))
            for prompt in request.prompts:
                length, page = None, page_of(prompt)
                reading: dict[str, Any] = {}
                try:
                    if isinstance(prompt, BadItem):
                        raise prompt
                    shown, reading = self._finished(request, *next(encoded))
                    asked = _stand_in(request) if reading["blank"] else request
                    answers += self._units(asked, shown, reading, streams)
                    length = 0 if reading["blank"] else len(shown.tokens)
                except BadItem as fault:
                    answers.append((fault.with_traceback(None), request.n))
                own[PROMPT_TOKENS] += [length] * request.n
                own[ROW_DATA] += [self._data(reading | {"page": page})] * request.n
        units = [answer for answer, _ in answers if isinstance(answer, _Unit)]
        if units:
            read = Size(self._requests, self._requests)
            job.cut(FIRST_PART_ANSWERS, read, job.count, self._describe)
        if lengths := [unit.tokens for unit in units if unit.tokens]:
            job.long_rows.most = job.long_rows.most or usual_tokens(lengths)
        limits = [unit.unlimited for unit in units]
        weight = len(units) * (PICTURE_ANSWERS if self._sight else 1)
        keys = job.look_up([unit.key for unit in units], weight, limits)
        later, uses = {}, Counter[bytes]()
        for key, rows in zip(
            keys, (n for one, n in answers if isinstance(one, _Unit)), strict=True
        ):
            uses[key] += rows
        for at in job.places.missing(keys):
            later[keys[at]] = job.long_rows.fault(units[at].tokens, uses[keys[at]])
            if later[keys[at]] is None:
                job.places.add([keys[at]], job.add_unit(units[at].bundle), limits[at])
        places, each = list[RowLocation](), iter(keys)
        for answer, rows in answers:
            if isinstance(answer, BadItem):
                places += [answer] * rows
            else:
                places += [later.get(key := next(each)) or job.places.use(key, rows)] * rows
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
        if long := job.long_rows.found:
            effect = "so they are computed after the others"
            if not job.long_rows.postpones:
                effect = "so the rows that are published with them may find fewer volunteers"
            elif job.long_rows.estimates:
                effect += ". This estimate assumes that memory for all"
            job.notes.append(
                f"{len(long):,} of the prompts can reach more than {job.long_rows.most:,} tokens "
                f"(up to {max(long):,}). Such prompts need more memory, {effect}"
            )
        if encoder.seq2seq and (unknown := encoder.seq2seq.unknown):
            job.warnings.append(
                f"{unknown:,} of the texts have characters that the model has no token for, and "
                "their answers may lack those. A multilingual model knows more."
            )
        if self._shortened:
            job.warnings.append(
                f"the model's context of {encoder.context:,} tokens lowers the token limit of "
                f"{self._shortened:,} of the answers."
            )
        self._describe()

    def _describe(self) -> None:
        job, encoder = self._job, self._encoder
        self._remark(self._sampled)
        job.masks = encoder.masks.encoded()
        if self._sampling is not None:
            sampling = *self._sampling, int(self._seed)
            job.decoding = Decoding(self._longest, encoder.end_tokens, *sampling)

    def _finished(
        self, request: Request, prompt: _Prompt, tokens: list[int] | BadItem
    ) -> tuple[Shown, dict[str, Any]]:
        """Return a prompt's final tokens, and how its answers are read. Raises :class:`BadItem`."""
        if isinstance(tokens, BadItem):
            raise tokens
        encoder, form, thinking = self._encoder, request.format, ""
        begun = prompt.conversation.messages[-1]["role"] == "assistant"
        if begun and form:
            raise BadItem(
                "an answer with a schema or choices cannot continue the assistant's message"
            )
        if prompt.think:
            (opening, closing), end = self._thinking.tags, encoder.ending(tokens)
            if self._thinking.is_open(end):
                thinking = OPENED
            elif not form:
                thinking = ASKED
            elif not end.rstrip().endswith(closing):  # a mask cannot wait for the model to begin
                tokens, thinking = tokens + encoder.tokens_of(f"{opening}\n"), OPENED
        shown: Shown | None = Shown(tokens)
        if pictures := pictures_in(prompt.conversation.messages):
            assert self._sight is not None  # or the reader has refused them
            # One of the choices may be the answer for a blank page.
            may_skip = not (form and form.choices)
            shown = self._sight.show(tokens, pictures, encoder.tokens_of, may_skip)
        if shown is None:
            return Shown([0]), USUAL | {"n": request.n, "blank": True}
        if len(shown.tokens) >= encoder.context and not encoder.seq2seq:
            raise BadItem(
                f"the prompt has {len(shown.tokens):,} tokens, which leaves no room for an answer "
                f"in the model's context of {encoder.context:,}"
            )
        self._continued += begun
        is_reading = "reads" in self._job.about
        return shown, {
            "blank": False,
            "sees": bool(pictures),
            "letters": self._sight.own_length(pictures) if self._sight and is_reading else 0,
            "stop": request.stop,
            "continues": begun or encoder.continues,
            "n": request.n,
            "format": form and (form.schema_text, form.choices),
            "thinking": thinking,
        }

    def _units(
        self, request: Request, shown: Shown, reading: dict[str, Any], streams: Iterator[int]
    ) -> Sequence[tuple[_Unit, int]]:
        """Return the units of one prompt, each with the number of answers that it gives."""
        encoder, tokens, thinks = self._encoder, shown.tokens, bool(reading["thinking"])
        mask = self._mask(request, thinks)
        most = None if mask is None else encoder.masks.most_tokens(mask)
        limits, source = filter(None, (request.max_tokens, self._max_tokens)), None
        asked = int(min(limits, default=self._default_limit(request, shown, thinks)))
        if model := encoder.seq2seq:
            tokens, source = model.start, model.source(tokens, mask is not None)
        # Each prompt reserves memory and time for its limit, so it is no higher than needed.
        if most and request.format and (most < asked or request.format.choices):
            asked = most
        limit = min(asked, encoder.context - len(tokens))
        if mask is not None or thinks:
            is_own = limit == request.max_tokens
            reading["limit"] = CONTEXT if limit < asked else REQUEST if is_own else ""
        self._shortened += request.n if limit < asked else 0
        self._longest = max(self._longest, limit)
        sampling = round(request.temperature * 10**6), max(1, round(request.top_p * 10**6))
        self._sampling = self._sampling or sampling
        self._sampled |= sampling[0] > 0
        # Volunteers would also stop within the reasoning, where stop strings do not count.
        stop = () if thinks or mask is not None else request.stop
        stops = encoder.speller.sequences(stop, reading["continues"])
        own = UnitDecoding(*sampling, stops) if stops or sampling != self._sampling else None
        shared = 1 if sampling[0] else request.n
        if shared > 1:
            add_note(self._job.notes, "at temperature 0, all answers to a prompt are equal")
        # The bundle is no key: it depends on other rows, and has a stream that may not matter.
        allowed = b"" if mask is None else encoder.masks.digests[mask]
        settings = [shared, encoder.end_tokens, stops, allowed.hex()]
        settings += filter(None, (shown.tiles and shown.digest, source))
        units, length = [], 0 if reading["blank"] else len(shown.tokens) + limit
        for stream in islice(streams, request.n // shared):
            noise = [*sampling, int(self._seed), stream] if sampling[0] else []
            key = partial(_key, tokens, settings, noise)
            bundle = prompt_bundle(tokens, limit, stream, own, mask, shown.tiles, source)
            unlimited = Unlimited(key(None), limit, key)
            units.append((_Unit(bundle, key(limit), unlimited, length), shared))
        return units

    def _default_limit(self, request: Request, shown: Shown, thinks: bool) -> int:
        limit = DEFAULT_THINKING_TOKENS if thinks else DEFAULT_ANSWER_TOKENS
        limit = DEFAULT_PICTURE_TOKENS if shown.tiles else limit
        if model := self._encoder.seq2seq:
            limit = model.default_limit(shown.tokens, limit)
        return max(limit, request.format.plan.key_tokens if request.format else 0)

    def _mask(self, request: Request, thinks: bool) -> int | None:
        """Return the number of the mask that gives answers the request's format."""
        encoder, form = self._encoder, request.format
        if form is None:
            return None
        if (form, thinks) not in self._masks:
            end = encoder.tokens_of(self._thinking.tags[1]) if thinks else []
            space = "\n\n" if thinks else " " if encoder.template is None else ""
            self._masks[form, thinks] = (
                encoder.masks.choices(form.choices, space, end)
                if form.choices
                else encoder.masks.schema(form.schema, end, space)
            )
        return self._masks[form, thinks]

    def _data(self, reading: dict[str, Any]) -> str | None:
        """Return what decoding a row's answer needs to know beyond the job's description."""
        usual = USUAL | self._job.about
        differing = {key: value for key, value in reading.items() if value != usual[key]}
        return json.dumps(differing) if differing else None
