"""Map the user's rows to the items of a job that this node published (``protocol/audits.md``).

Only the publisher knows the layout. It is not part of any message.
"""

from collections.abc import Iterable
from itertools import accumulate, chain, groupby, pairwise, repeat, starmap

import msgspec

Shape = tuple[int | None, ...]


class RowLayout(msgspec.Struct, frozen=True, omit_defaults=True):
    """The rows of some consecutive items, and the shapes that they give the outputs.

    Attributes:
        counts: The user's rows in each item. Empty if the user counts items.
        lengths: The length of ``axis`` in each item's outputs: its rows, and any padding after
            them. Empty if no output follows the inputs' length.
        axis: The axis of the rows.
        inputs: The inputs that have that axis.
        outputs: The shapes of the outputs that have it. ``None`` allows any length.
        step: The fewest rows that give the same results in a call of their own; 0 if only the whole
            item does.
        task: The job is a task, so another shape cannot be the model's doing.
        vocabulary: In a generation task, the number of tokens that the tokenizer has.
        kind: What a task's rows are (``amounts.py``). Empty if unknown.
        sound_ms: If they are windows of recordings, the sound in each item.
        ragged: The length of a task's rows differs between items.
    """

    counts: tuple[int, ...] = ()
    lengths: tuple[int, ...] = ()
    axis: int = 0
    inputs: tuple[str, ...] = ()
    outputs: tuple[tuple[str, Shape], ...] = ()
    step: int = 0
    task: bool = False
    vocabulary: int = 0
    kind: str = ""
    sound_ms: tuple[int, ...] = ()
    ragged: bool = False

    def part(self, items: range) -> RowLayout:
        """Return the layout of these items alone."""
        cut = slice(items.start, items.stop)
        return msgspec.structs.replace(
            self, counts=self.counts[cut], lengths=self.lengths[cut], sound_ms=self.sound_ms[cut]
        )

    def spans(self) -> list[range]:
        """Return the rows of each item, numbered through all items."""
        return [range(*ends) for ends in pairwise(accumulate(self.counts, initial=0))]

    def executed_with(self, rows: Iterable[int]) -> tuple[int, ...]:
        """Return ``rows`` and the others that have to be executed with them, in order."""
        found: list[int] = []
        wanted = sorted(rows, reverse=True)
        for span in self.spans() if wanted else ():
            step = self.step or len(span)
            while wanted and wanted[-1] in span:
                start = (wanted.pop() - span.start) // step * step
                if not found or found[-1] < span[start]:
                    found += span[start : start + step]
        return tuple(found)


NO_ROWS = RowLayout()


class StoredLayout(msgspec.Struct, frozen=True):
    """A job's layout as its note keeps it, with equal neighbours as ``(value, repeats)``."""

    rest: RowLayout
    counts: list[tuple[int, int]]
    lengths: list[tuple[int, int]]
    batch: int

    @classmethod
    def of(cls, layout: RowLayout, batch: int) -> StoredLayout:
        """Compress the layout of a job whose units have ``batch`` items."""
        counts, lengths = (
            [(value, len(list(same))) for value, same in groupby(values)]
            for values in (layout.counts, layout.lengths)
        )
        return cls(msgspec.structs.replace(layout, counts=(), lengths=()), counts, lengths, batch)

    def layout(self) -> RowLayout:
        """Return the whole layout."""
        counts, lengths = (
            tuple(chain.from_iterable(starmap(repeat, runs)))
            for runs in (self.counts, self.lengths)
        )
        return msgspec.structs.replace(self.rest, counts=counts, lengths=lengths)
