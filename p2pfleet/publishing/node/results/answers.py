"""Read a job's results on the client's side, from the data folder of its publisher.

The node says where each unit's output is (``outcomes``). ``AnswerStream`` reads it from the packs,
checks its digest, and splits it into items. Streams, single files and tables all use it.
"""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from p2pfleet.evidence.item_numbers import Batching
from p2pfleet.evidence.screening import Expected, opened_items, screened
from p2pfleet.publishing.node.results.outcomes import ANSWERS_MAX, Answer, Changes, Cursor
from p2pfleet.runtime.crypto.private_jobs import UnitCipher
from p2pfleet.sandbox.inside.bundle import ITEM_BYTES, BundleReader
from p2pfleet.tables.inputs import Array

READ_BYTES = 16 * 2**20
READ_ITEMS = 4_096
_DTYPES = {name: np.dtype(name).newbyteorder("<") for name in ITEM_BYTES}


Value = dict[str, Array] | str
"""An item's outputs, or why it failed."""


class AnswerStream:
    """Decides which of a node's answers are news for one reader, and reads them.

    An answer is delivered once, and again only if it was overturned. With ``final``, an answer
    that is only certified is held back until the job is over.

    Attributes:
        owed: The units to ask for again, because their outputs were missing or held back.
        delivered: How many answers were delivered.
    """

    def __init__(self, final: bool) -> None:
        self.owed: dict[int, None] = {}
        self.delivered = 0
        self._final = final
        self._cursor: Cursor | None = None
        self._held: set[int] = set()
        self._settled = bytearray()
        self._told: dict[int, str] = {}
        self._doubted: set[int] = set()

    def again(self) -> list[int]:
        """Return the next owed units to ask for, taking them in turn."""
        units = list(islice(self.owed, ANSWERS_MAX))
        for unit in units:
            self.owed[unit] = self.owed.pop(unit)
        return units

    def request(self) -> dict[str, Any]:
        """Return the parameters of the next call of the node's method ``changes``."""
        return {"cursor": self._cursor, "again": self.again()}

    def receive(self, found: Changes) -> Changes:
        """Note where the reply to that call ends, and return it."""
        self._cursor = found.cursor
        return found

    def due(self, answers: Iterable[Answer], over: bool) -> list[Answer]:
        """Return the answers to ``read``. ``over``: the job has ended, and these are the last."""
        due = []
        for answer in answers:
            unit = answer.unit
            self.owed.pop(unit, None)
            self._held.discard(unit)
            if unit >= len(self._settled):
                self._settled += bytes(unit + 1 - len(self._settled))
            if self._settled[unit] or answer.state not in ("certified", "settled", "failed"):
                continue
            if self._told.get(unit) == answer.digest and unit not in self._doubted:
                self._remember(answer)
            elif answer.state == "certified" and not over and self._final:
                self._held.add(unit)
            else:
                due.append(answer)
        if over:
            self.owed |= dict.fromkeys(sorted(self._held))
            self._held.clear()
        return due

    def read(
        self, answer: Answer, batching: Batching, expected: Expected = ()
    ) -> Iterable[tuple[int, Value]]:
        """Return the new values of an answer's items, by index. Blocks."""
        unit, values = answer.unit, read_items(answer, batching, expected)
        if values is None:
            self.owed[unit] = None
            return ()
        items: Iterable[tuple[int, Value]] = zip(batching.span(unit), values, strict=True)
        if self._told.get(unit) == answer.digest:  # only its failures are left
            items = [item for item in items if isinstance(item[1], str)]
        self._doubted.discard(unit)
        if answer.state == "certified" and any(isinstance(value, str) for value in values):
            # Such a failure counts only once it is settled: the publisher may replace it.
            items = [item for item in items if not isinstance(item[1], str)]
            self._doubted.add(unit)
        self.delivered += 1
        self._remember(answer)
        return items

    def _remember(self, answer: Answer) -> None:
        if answer.state == "settled":
            self._settled[answer.unit] = True
            self._told.pop(answer.unit, None)
        else:
            self._told[answer.unit] = answer.digest


def portions(answers: Sequence[Answer], batching: Batching) -> Iterator[list[Answer]]:
    """Split ``answers`` into runs whose results may be in memory together."""
    some: list[Answer] = []
    size = items = 0
    for answer in answers:
        count = len(batching.span(answer.unit))
        size, items = size + answer.length, items + count
        if some and (size > READ_BYTES or items > READ_ITEMS):
            yield some
            some, size, items = [], answer.length, count
        some.append(answer)
    if some:
        yield some


def read_items(answer: Answer, batching: Batching, expected: Expected = ()) -> list[Value] | None:
    """Return the outputs, or the reason of failure, of each item of a unit. Blocks.

    Returns ``None`` if the unit's output is not on the node's disk.
    """
    if answer.state == "failed":
        return [answer.reason] * len(batching.span(answer.unit))
    if not answer.path:
        return None
    try:
        with Path(answer.path).open("rb") as file:
            file.seek(answer.offset)
            data = file.read(answer.length)
    except OSError:
        return None  # moved since it was located
    if hashlib.sha256(data).hexdigest() != answer.digest:
        return None
    cipher = None
    if answer.key:
        cipher = UnitCipher(bytes.fromhex(answer.key), bytes.fromhex(answer.salt), answer.unit)
    items = screened(opened_items(data, cipher, batching, answer.unit), expected)
    reader = BundleReader()
    return [item if isinstance(item, str) else arrays_of(item, reader) for item in items]


def arrays_of(bundle: bytes, reader: BundleReader) -> dict[str, Array]:
    """Copy a bundle's arrays. ``reader`` parses a layout once for all items that share it."""
    return {
        name: np.ndarray(shape, _DTYPES[dtype], bundle, start).copy()
        for name, dtype, shape, start, _ in reader.read(memoryview(bundle))
    }
