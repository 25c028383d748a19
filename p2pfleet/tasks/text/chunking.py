"""Cut documents into chunks that fit the model, and give each chunk a row with its offsets."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import replace

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tables.inputs.carried import expanded
from p2pfleet.tasks.medium import CHUNK_TEXTS
from p2pfleet.tasks.sources import BadItem, Chunk
from p2pfleet.tasks.text.encoder import TextEncoder, text_of

DOCUMENT, START, END, TEXT = "document", "chunk_start", "chunk_end", "chunk"


def split_documents(
    batches: Iterable[Chunk], encoder: TextEncoder, overlap: int
) -> Iterator[Chunk]:
    """Replace each row by one row per chunk. Each repeats up to ``overlap`` tokens of the last.

    The chunk's text takes the place of the document's column: repeated in every row, a document
    would take space in proportion to the square of its length.

    Raises:
        P2pfleetError: The limit leaves no room for text.
    """
    import pyarrow as pa

    room = encoder.limit - encoder.length("")
    if room < 1:
        raise usage_error(
            f"the prefix leaves no room for text within {encoder.limit} tokens.",
            f"Shorten it, or raise {option('max_tokens')}.",
        )
    check_overlap(overlap, room)
    first = 0
    for batch in batches:
        rows: list[tuple[int, int | None, int | None, str | BadItem]] = []
        for at, item in enumerate(batch.items):
            try:
                if isinstance(item, BadItem):
                    raise item
                text = text_of(item, strip=False)
                spans = _spans(text, encoder, room, overlap)
                rows += [(at, *span, text[slice(*span)]) for span in spans]
            except BadItem as fault:
                rows.append((at, None, None, fault))
        for offset in range(0, len(rows), CHUNK_TEXTS):
            places, starts, ends, items = zip(*rows[offset : offset + CHUNK_TEXTS], strict=True)
            numbers = [first + at for at in places]
            columns = {
                DOCUMENT: pa.array(numbers, pa.int64()),
                START: pa.array(starts, pa.int64()),
                END: pa.array(ends, pa.int64()),
                TEXT: pa.array([t if isinstance(t, str) else None for t in items], pa.string()),
            }
            carried = expanded(batch.columns.drop_columns(batch.read), places, columns)
            yield replace(batch, items=list(items), columns=carried, numbers=numbers)
        first += len(batch.items)


def check_overlap(overlap: int, room: int) -> None:
    """Raise :class:`P2pfleetError` if ``overlap`` is over half of a chunk's ``room`` for text."""
    if 2 * overlap > room:
        raise usage_error(
            f"{option('chunk_overlap')} is {overlap}, but a chunk has only {room} tokens.",
            f"Give {room // 2} or less.",
        )


def _spans(text: str, encoder: TextEncoder, room: int, overlap: int) -> list[tuple[int, int]]:
    """Cover ``text``, except for white space between chunks, with spans that fit the limit."""
    try:
        tokens = encoder.tokenizer.encode(text, add_special_tokens=False)
    except Exception as error:  # the library raises plain Exception
        raise BadItem(f"the text cannot be tokenised: {error!s:.200}") from None
    if len(tokens) <= room and encoder.length(text) <= encoder.limit:
        return [(0, len(text))]
    starts = sorted(start for start, _ in tokens.offsets)
    spans: list[tuple[int, int]] = []
    start, last = len(text) - len(text.lstrip()), len(text.rstrip())
    while start < last:
        token, count = bisect_left(starts, start), room
        while True:
            end = last if token + count >= len(starts) else min(starts[token + count], last)
            end = _word_end(text, start, max(end, start + 1))
            # A piece may have more tokens alone than it had within the document.
            excess = encoder.length(text[start:end]) - encoder.limit
            if excess <= 0:
                break
            if count == 0:
                raise BadItem(f"the text at offset {start:,} does not fit {encoder.limit} tokens")
            count = max(0, count - excess)
        spans.append((start, end))
        if overlap and end < last:
            middle, after = (token + bisect_left(starts, end)) // 2, bisect_left(starts, end)
            back = starts[max(middle, after - overlap)] if token < middle < after else end
            end = max(start + 1, _word_start(text, back, end))
        start = end
        while start < last and text[start].isspace():
            start += 1
    return spans


def _word_start(text: str, start: int, end: int) -> int:
    """Move ``start`` on to the beginning of a word, if there is one before ``end``."""
    return next((at for at in range(start, end) if text[at - 1].isspace()), start)


def _word_end(text: str, start: int, end: int) -> int:
    """Move ``end`` back to the end of a word, unless that would halve the chunk."""
    if end < len(text):
        spaces = (at for at in range(end, (start + end) // 2, -1) if text[at].isspace())
        end = next(spaces, end)
    return start + len(text[start:end].rstrip())
