"""Cut texts into overlapping windows of tokens, and record where their words are.

A text is tokenised once, so a token has one number and one offset in all its windows. The windows
are those of transformers' ``stride``. Each is a row of the job, and the first one carries the
text's :class:`Document` in the row index.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Self, cast

import msgspec
import numpy as np

from p2pfleet.models import ModelSource
from p2pfleet.tables.inputs import Array
from p2pfleet.tables.inputs.carried import expanded
from p2pfleet.tables.inputs.row_index import ROW_DATA
from p2pfleet.tasks.medium import CHUNK_TEXTS
from p2pfleet.tasks.options import EntityOptions
from p2pfleet.tasks.sources import BadItem, Chunk
from p2pfleet.tasks.text.chunking import DOCUMENT, check_overlap
from p2pfleet.tasks.text.encoder import TextEncoder, text_of

if TYPE_CHECKING:
    from p2pfleet.tasks.graph import Graph

USUAL_OVERLAP = 128
# Thai, Lao, Myanmar, Khmer, kana and Han are written without spaces between words.
_UNSPACED = re.compile(
    "[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\u3400-\u9fff\uf900-\ufaff"
    "\uff66-\uff9f\U00020000-\U0003ffff]"
)


class Document(msgspec.Struct, frozen=True, array_like=True):
    """A text and its words. Tokens are numbered from 0, without the special ones.

    Attributes:
        tokens: The number of tokens.
        lead: The number of special tokens with which each window begins.
        heads: The first token of each word.
        starts: The offset of each word's first character.
        ends: The offset after its last one.
    """

    text: str
    tokens: int
    lead: int
    heads: list[int]
    starts: list[int]
    ends: list[int]

    @classmethod
    def of(cls, data: str) -> Self:
        """Read a row's ``ROW_DATA``."""
        return msgspec.json.decode(data, type=cls)

    def windows(self, room: int, overlap: int) -> list[range]:
        """Return the tokens of each window."""
        starts = range(0, max(1, self.tokens - overlap), room - overlap)
        return [range(start, min(start + room, self.tokens)) for start in starts]


class WindowEncoder(TextEncoder):
    """Takes the windows that :meth:`split` has tokenised.

    Attributes:
        room: The number of a text's tokens in a full window.
        overlap: How many of them the next window repeats.
    """

    def __init__(self, graph: Graph, source: ModelSource, options: EntityOptions) -> None:
        super().__init__(graph, source, options.max_tokens)
        self.room = self.limit - self.length("")
        usual = min(USUAL_OVERLAP, self.limit // 4, self.room // 2)
        self.overlap = int(options.chunk_overlap or usual)
        check_overlap(self.overlap, self.room)
        self._by_word = options.aggregation == "first"
        self._knows_words = type(self.tokenizer.model).__name__ == "WordPiece"

    def encode(self, items: Sequence[object]) -> list[Array | BadItem]:
        """Return the windows as they are."""
        return cast("list[Array | BadItem]", list(items))

    def split(self, batches: Iterable[Chunk]) -> Iterator[Chunk]:
        """Replace each row by a row for each window. A text's windows stay in one chunk.

        The text's column is left out: repeated for every entity, a text would take space in
        proportion to the square of its length.
        """
        import pyarrow as pa

        first = 0
        for batch in batches:
            rows: list[tuple[int, object, str | None]] = []
            for at, item in enumerate(batch.items):
                try:
                    rows += [(at, *window) for window in self._windows(item)]
                except BadItem as fault:
                    rows.append((at, fault, None))
                if len(rows) < CHUNK_TEXTS and at < len(batch.items) - 1:
                    continue
                places, items, data = zip(*rows, strict=True)
                numbers, rows = [first + place for place in places], []
                own = {DOCUMENT: pa.array(numbers), ROW_DATA: pa.array(data, pa.string())}
                columns = expanded(batch.columns.drop_columns(batch.read), places, own)
                yield replace(batch, items=list(items), columns=columns, numbers=numbers)
            first += len(batch.items)

    def _windows(self, item: object) -> list[tuple[Array, str | None]]:
        """Return the tokens and the ``ROW_DATA`` of each window, or raise :class:`BadItem`."""
        if isinstance(item, BadItem):
            raise item
        text = text_of(item, strip=False)
        try:
            encoding = self.tokenizer.encode(text)
        except Exception as error:  # the library raises plain Exception
            raise BadItem(f"the text cannot be tokenised: {error!s:.200}") from None
        if not len(encoding):
            raise BadItem("the text has no tokens")
        count = len(encoding) - (self.limit - self.room)
        lead = encoding.sequence_ids.index(0) if count else 0
        words = self._words(text, encoding, slice(lead, lead + count))
        document = Document(text, count, lead, *words)
        tokens = np.array([encoding.ids, encoding.type_ids], np.int32).T
        before, own, after = tokens[:lead], tokens[lead:], tokens[lead + count :]
        first, *others = (
            np.concatenate([before, own[window.start : window.stop], after])
            for window in document.windows(self.room, self.overlap)
        )
        if others and not any("windows" in note for note in self.notes):
            self.notes.append(
                f"long texts are read in overlapping windows of {self.limit:,} tokens, and each "
                "window counts as a row"
            )
        return [(first, msgspec.json.encode(document).decode()), *((one, None) for one in others)]

    def _words(
        self, text: str, encoding: Any, own: slice
    ) -> tuple[list[int], list[int], list[int]]:
        """Return the ``heads``, ``starts`` and ``ends`` of words, without their white space."""
        heads, starts, ends = list[int](), list[int](), list[int]()
        numbers, head = encoding.word_ids[own], None
        for at, (low, high) in enumerate(encoding.offsets[own]):
            piece = text[low:high]
            if not piece.strip():
                # A lone space token begins its word, and has that word's label in training.
                is_prefix = piece in ("", " ") and numbers[at + 1 : at + 2] == [numbers[at]]
                head = at if is_prefix else None
                continue
            start, end = high - len(piece.lstrip()), low + len(piece.rstrip())
            while end < len(text) and _is_mark(text[end]):  # a normaliser may have dropped it
                end += 1
            if ends and self._continues(text, ends[-1], start, numbers[at] == numbers[at - 1]):
                ends[-1] = max(ends[-1], end)
            else:
                heads.append(at if head is None else head)
                starts.append(start)
                ends.append(end)
            head = None
        return heads, starts, ends

    def _continues(self, text: str, end: int, start: int, same_word: bool) -> bool:
        """Whether the token at ``start`` belongs to the word that has reached ``end``.

        Only WordPiece knows words. To SentencePiece, "Paris," and a Chinese sentence are one word.
        """
        if start < end:  # another byte or mark of one character
            return True
        if not self._by_word or self._knows_words:
            return self._by_word and same_word
        between = text[end - 1 : start + 1]
        is_word = all(one.isalnum() or _is_mark(one) or one == "\xad" for one in between)
        return is_word and not _UNSPACED.search(between)


def _is_mark(character: str) -> bool:
    return unicodedata.category(character)[0] == "M"
