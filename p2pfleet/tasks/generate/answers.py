"""Decode generated tokens into answers and result columns.

The row index of a generation job holds its tokenizer, so results need neither the model's folder
nor the network.
"""

import json
import re
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property, lru_cache
from itertools import chain
from typing import Any, NamedTuple

import numpy as np

from p2pfleet.core.errors import ExitCode, P2pfleetError, option
from p2pfleet.extras import require
from p2pfleet.sandbox.inside.generation.pictures import loop_period
from p2pfleet.tables.inputs import Array
from p2pfleet.tables.inputs.row_index import (
    ROW_DOUBT,
    ROW_ERROR,
    ROW_VALUE,
    OutputRow,
    OutputRows,
    ResultColumns,
    printable,
)
from p2pfleet.tables.outputs.misfits import MALFORMED
from p2pfleet.tasks.generate.fields import ANSWER, Field
from p2pfleet.tasks.generate.formats import AnswerFormat
from p2pfleet.tasks.model_config import unpacked_tokenizer
from p2pfleet.tasks.sources import BadItem

FINISH_REASON, COMPLETION_TOKENS = "finish_reason", "completion_tokens"
REASONING, REASONING_TOKENS = "reasoning", "reasoning_tokens"
CHOICES_SHARE, CUT_FIELDS = "choices_share", "cut_fields"
LOW_SHARE = 0.1
_UNLIKELY = (
    f"the choices hold less than {LOW_SHARE:.0%} of the model's probability (see {CHOICES_SHARE}), "
    "so it would rather have written something else. Try a few rows without choices, then reword "
    "the prompt or the choices, or use a larger model."
)
_CUT = (
    f"a text has reached its maxLength and may be cut short (see {CUT_FIELDS}). Raise maxLength, "
    "or ask for a shorter text in the prompt. For a code of fixed length, give a pattern."
)
BLANK, LOOP = "blank", "loop"
"""Further reasons for the end of an answer to a picture."""
_OF_PICTURES = {
    BLANK: f"the picture is blank and was not shown to the model (see {FINISH_REASON}).",
    LOOP: f"the model fell into a loop and was stopped, so the answer lacks its end (see "
    f"{FINISH_REASON}). Check whether the picture is upright and legible.",
    "length": f"the token limit cut the answer to a picture (see {FINISH_REASON}). If the answer "
    "is right so far, raise the limit.",
}
ANSWER_TEXT, SHORT_READING = "answer_text", "short_reading"
_SHORT = (
    f"the reading has under half of the letters of the page's own text (see {SHORT_READING}). "
    "Use that text instead: embed and classify take PDF files, and so does a prompt with {text}."
)
_UNFINISHED = (
    f"the token limit cut the answer (see {FINISH_REASON}). Raise the limit, unless the answer "
    "repeats itself."
)
_TAGS = re.compile(r"(?:</?[A-Za-z_|][^<>\n]{0,80}>)+")
DOUBTS = {_UNLIKELY: 0.1} | dict.fromkeys((_CUT, _SHORT, _UNFINISHED, *_OF_PICTURES.values()), 0.0)
OPENED, ASKED = "opened", "asked"
"""A row's ``thinking``: its prompt ends within the reasoning, or the model may open one."""
CONTEXT, REQUEST = "context", "request"
"""A row's ``limit``, unless the task's option sets it."""
USUAL: dict[str, Any] = {
    "stop": (),
    "continues": False,
    "format": None,
    "thinking": "",
    "limit": "",
}
USUAL |= {"sees": False, "blank": False, "page": 0, "letters": 0, "has_source": False}
"""What decoding a row needs, unless the row's data or else the task's description has it."""


class Answer(NamedTuple):
    """A decoded answer. With an ``error`` it has no ``text``. ``value`` is its parsed form.

    ``page`` counts the rows that one document has become, from 1; otherwise it is 0.
    """

    tokens: list[int]
    finish_reason: str | None
    reasoning: str | None
    reasoning_tokens: int
    text: str | None = None
    value: Any = None
    probabilities: dict[str, float] | None = None
    error: str | None = None
    choices_share: float | None = None
    cut_fields: tuple[str, ...] = ()
    sees: bool = False
    page: int = 0
    is_short: bool = False
    has_source: bool = False

    @property
    def doubt(self) -> str | None:
        """Which of ``DOUBTS`` applies."""
        if self.choices_share is not None and self.choices_share < LOW_SHARE:
            return _UNLIKELY
        if self.sees and self.finish_reason in _OF_PICTURES and not self.error:
            return _OF_PICTURES[self.finish_reason]
        if self.has_source and self.finish_reason == "length" and not self.error:
            return _UNFINISHED
        return _SHORT if self.is_short else _CUT if self.cut_fields else None


class Detokenizer:
    """Turns tokens into text, and finds stop strings in it.

    An answer that ``continues`` a text is decoded after a word. Alone, a SentencePiece tokenizer
    would drop its first space. With ``keeps_tags``, special tokens are part of every text: a model
    that reads pages separates a table's cells with them.
    """

    def __init__(self, tokenizer: Any, keeps_tags: bool = False) -> None:
        self._tokenizer, self._keeps_tags = tokenizer, keeps_tags
        added = tokenizer.get_added_tokens_decoder().values()
        self._special = names_pattern(one.content for one in added if one.special)

    def decode(self, tokens: Sequence[int], continues: bool, special: bool = False) -> str:
        """Return the text, with special tokens only if ``special``."""
        before, word = self._word if continues else ([], "")
        special |= self._keeps_tags
        text: str = self._tokenizer.decode([*before, *tokens], skip_special_tokens=not special)
        return text.removeprefix(word)

    def has(self, stop: str, tokens: Sequence[int], continues: bool) -> bool:
        """Whether the text contains ``stop``. Special tokens count only if ``stop`` has one."""
        return self._before(stop, tokens, continues) is not None

    def cut(
        self, tokens: list[int], stops: Sequence[str], continues: bool
    ) -> tuple[str, int] | None:
        """Return the text before the first stop string, and how many tokens complete that string.

        Later tokens never matter, so the result does not depend on where a volunteer stopped.
        """

        def texts(count: int) -> list[str]:
            found = (self._before(stop, tokens[:count], continues) for stop in stops)
            return [text for text in found if text is not None]

        if not texts(len(tokens)):
            return None
        count = bisect_left(range(len(tokens)), True, key=lambda count: bool(texts(count)))
        return min(texts(count), key=len), count

    def _before(self, stop: str, tokens: Sequence[int], continues: bool) -> str | None:
        special = not self._keeps_tags and bool(self._special.search(stop))
        text, found, _ = self.decode(tokens, continues, special).partition(stop)
        if not found:
            return None
        return self._special.sub("", text) if special else text

    @cached_property
    def _word(self) -> tuple[list[int], str]:
        """A token that is a whole word, and its text."""
        tokenizer = self._tokenizer
        usual = (tokenizer.token_to_id(name) for name in ("a</w>", "a"))
        for token in chain(usual, range(tokenizer.get_vocab_size())):
            text = "" if token is None else tokenizer.decode([token])
            # A byte token, such as <0x61>, would merge with the answer's bytes.
            if text.isalnum() and not tokenizer.id_to_token(token).startswith("<"):
                return [token], text
        return [], ""


def names_pattern(names: Iterable[str]) -> re.Pattern[str]:
    """Return a pattern that matches the longest of ``names``."""
    return re.compile("|".join(map(re.escape, sorted(names, key=len, reverse=True))) or "(?!)")


class AnswerDecoder:
    """Decodes answers with the tokenizer in a row index's description of the task."""

    def __init__(self, about: Mapping[str, Any]) -> None:
        require("tokenizers", "reading generated text")
        try:
            self._tokenizer = unpacked_tokenizer(about["tokenizer"])
        except Exception as error:  # the library raises plain Exception
            raise P2pfleetError(
                f"the tokenizer that is stored with the job cannot be loaded: {error!s:.200}.",
                "Save the tokens in a results folder instead: --output DIR",
                ExitCode.DAMAGED,
            ) from error
        self._ends = frozenset(about["end_tokens"])
        self._usual = {key: about.get(key, value) for key, value in USUAL.items()}
        self._tags: Sequence[str] = about.get("tags", ())
        self._fields = [Field(*one) for one in about.get("fields", ())]
        self._choices = (about.get("format") or ("", ()))[1]
        self._version = about.get("masks", 1)
        self._can_cut, self._reads = about.get("can_cut", False), about.get("reads", False)
        self._has_text = not self._fields or bool(about["batch_file"])
        self._text, self._tagged = (Detokenizer(self._tokenizer, one) for one in (False, True))

    def fault(self, answer: Array) -> str:
        """Return why ``answer`` cannot be decoded; empty if it can."""
        if answer.ndim != 1:
            return f"{MALFORMED}: the answer has the shape {list(answer.shape)}"
        tokens = answer.tolist()
        if not tokens:
            return f"{MALFORMED}: the answer has no tokens"
        for token in sorted(set(tokens) - self._ends):
            if not 0 <= token < 2**32 or self._tokenizer.id_to_token(token) is None:
                return f"{MALFORMED}: the tokenizer has no token {token}"
        return ""

    def __call__(self, rows: OutputRows) -> ResultColumns:
        """Return the columns of the answers, among them why each ended and its number of tokens."""
        answers = [
            (self.answer(row) if len(row.value) else Answer([], None, None, 0))._replace(
                page=json.loads(row.data or "{}").get("page", 0)
            )
            for row in rows
        ]
        found: ResultColumns = {}
        if self._has_text:
            found[ANSWER] = [one.text for one in answers]
        found |= _reading_columns(answers) if self._reads else {}
        for field in self._fields:
            found[field.column] = field.cells([one.value for one in answers])
        found |= self._choice_columns(answers)
        if self._can_cut:
            found[CUT_FIELDS] = [", ".join(one.cut_fields) or None for one in answers]
        if self._tags:
            found[REASONING] = [one.reasoning for one in answers]
            found[REASONING_TOKENS] = np.array([one.reasoning_tokens for one in answers], np.int64)
        return found | {
            FINISH_REASON: [one.finish_reason for one in answers],
            COMPLETION_TOKENS: np.array([len(one.tokens) for one in answers], np.int64),
            ROW_ERROR: [one.error for one in answers],
            ROW_DOUBT: [one.doubt for one in answers],
            ROW_VALUE: np.fromiter(answers, object, len(answers)),
        }

    def _choice_columns(self, answers: Sequence[Answer]) -> ResultColumns:
        found: ResultColumns = {}
        for choice in self._choices:
            shares = [(one.probabilities or {}).get(choice, np.nan) for one in answers]
            found[f"probability_{choice}"] = np.ma.masked_invalid(np.array(shares, np.float32))
        if self._choices and self._version > 1:
            held = np.array([one.choices_share for one in answers], np.float32)
            found[CHOICES_SHARE] = np.ma.masked_invalid(held)
        return found

    def answer(self, row: OutputRow) -> Answer:
        """Decode one row's output, and check it against its schema or choices."""
        value, data, shares = row
        tokens, own = value.tolist(), self._usual | json.loads(data or "{}")
        if own["blank"]:
            return Answer([], BLANK, None, 0, None if self._fields else "", sees=True)
        ended = not self._ends.isdisjoint(tokens[-1:])
        words, spelling = tokens[: len(tokens) - ended], self._tagged if own["sees"] else self._text
        if period := loop_period(words) if own["sees"] and not ended else 0:
            words = _without_repeats(words, period)
        reasoning, start, rest = self._reasoning(words, own)
        text, count = spelling.decode(words[start:], own["continues"]), len(tokens)
        if cut := spelling.cut(words[start:], own["stop"], own["continues"]):
            text, count = cut[0], start + cut[1]
        reason = "stop" if ended or cut else LOOP if period else "length"
        answer = Answer(tokens[:count], reason, reasoning, start, sees=own["sees"])
        answer = answer._replace(has_source=own["has_source"])
        form = own["format"] and _format(own["format"][0], tuple(own["format"][1]))
        try:
            if reason == LOOP and (form or rest is None):
                raise BadItem(f"the model fell into a loop and was stopped, at {text[-40:]!r}")
            if reason == "length" and (form or rest is None):
                raise BadItem(_cut_off(count, own["limit"], text if rest is not None else None))
            if rest is None:
                raise BadItem("the model ended within its reasoning, without an answer")
            text = rest + text
            text = text.strip() if form else text if reasoning is None else text.lstrip()
            if form and cut:
                raise BadItem(f"a stop string ended the answer after {text!r:.80}; leave it out")
            text, parsed, full = form.read(text) if form else (text, None, ())
            if form and form.choices:
                answer = _scored(answer, form.choices, shares, self._version > 1)
        except BadItem as fault:
            return answer._replace(error=printable(str(fault)))
        answer = answer._replace(is_short=_is_short(text, own["letters"]))
        return answer._replace(text=text, value=parsed, cut_fields=full if self._can_cut else ())

    def _reasoning(
        self, tokens: list[int], own: Mapping[str, Any]
    ) -> tuple[str | None, int, str | None]:
        """Return the reasoning, its number of tokens, and what follows it in the last of them.

        That is ``None`` if the reasoning does not end.
        """
        if not own["thinking"]:
            return None, 0, ""
        opening, closing = self._tags
        text = self._text.decode(tokens, False, special=True)
        if own["thinking"] != OPENED and not text.lstrip().startswith(opening):
            return None, 0, ""
        end = self._tokenizer.encode(closing, add_special_tokens=False).ids
        if own["format"] or len(end) == 1:  # as for a mask, another spelling is only text
            ends = range(len(end), len(tokens) + 1)
            count = next((at for at in ends if tokens[at - len(end) : at] == end), 0)
        else:
            count = (self._text.cut(tokens, [closing], False) or ("", 0))[1]
        rest = None
        if count:
            text, _, rest = self._text.decode(tokens[:count], False, True).rpartition(closing)
        return text.lstrip().removeprefix(opening).strip(), count or len(tokens), rest


def _reading_columns(answers: Sequence[Answer]) -> ResultColumns:
    return {
        ANSWER_TEXT: [one.text and _without_tags(one.text) for one in answers],
        SHORT_READING: np.array([one.is_short for one in answers], bool),
    }


def _is_short(reading: str, own_letters: int) -> bool:
    return bool(own_letters) and own_letters > 2 * sum(map(str.isalnum, _without_tags(reading)))


def _without_tags(text: str) -> str:
    return re.sub(r" *\n *", "\n", _TAGS.sub(" ", text)).strip()


def _without_repeats(tokens: list[int], period: int) -> list[int]:
    """Keep the first round of the loop in which ``tokens`` end."""
    end = len(tokens)
    while end > period and tokens[end - 1] == tokens[end - 1 - period]:
        end -= 1
    return tokens[:end]


@lru_cache(256)
def _format(schema_text: str, choices: tuple[str, ...]) -> AnswerFormat:
    return AnswerFormat(schema_text, choices)


def _cut_off(count: int, limit: str, text: str | None) -> str:
    """Say that a limit ended the answer ``text``, or the reasoning if it is ``None``."""
    remedy = {
        CONTEXT: "the model's context is full, so shorten the prompt",
        REQUEST: "raise the request's token limit",
    }.get(limit, f"run again with a higher {option('max_tokens')}")
    if text is None:
        return f"the reasoning was cut off after {count:,} tokens: {remedy}"
    return f"the answer was cut off after {count:,} tokens, at {text[-40:]!r}: {remedy}"


def _scored(answer: Answer, choices: Sequence[str], given: Array | None, has_share: bool) -> Answer:
    """Add the probabilities of the choices. Their share follows them if ``has_share``."""
    count = len(choices)
    if (
        given is None
        or given.shape != (count + has_share,)
        or not ((given >= 0) & (given < 1.01)).all()
        or abs(given[:count].sum() - 1) >= 0.01
    ):
        raise BadItem(f"{MALFORMED}: it lacks the probabilities of the {count} choices")
    return answer._replace(
        probabilities=dict(zip(choices, given[:count].tolist(), strict=True)),
        choices_share=min(1.0, float(given[count])) if has_share else None,
    )
