"""Batches: the inputs or outputs of several items as one unit (``protocol/batches.md``).

A batch is a concatenation of records, so a file of records can be cut into batches of any size.
A record is four bytes of length, big-endian, and an item's bundle. If the top bit of the length is
set, the item failed and the record holds the reason.
"""

from collections.abc import Iterable
from struct import Struct

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.job import MAX_BATCH

HEAD_BYTES = 4
MAX_FAILURE_BYTES = 256
MAX_RECORD_BYTES = 2**31 - 1

_FAILED = 2**31
_HEAD = Struct(">I")

Item = bytes | str
"""An item's bundle, or why it failed, as ``"kind: reason"``."""


def failure(kind: str, reason: str) -> str:
    """Return the record of a failed item: printable ASCII of at most ``MAX_FAILURE_BYTES``."""
    text = f"{kind}: {reason}"[:MAX_FAILURE_BYTES]
    return "".join(char if " " <= char <= "~" else "?" for char in text)


def record_head(length: int) -> bytes:
    """Return what precedes a bundle of ``length`` bytes in a batch."""
    assert length <= MAX_RECORD_BYTES
    return _HEAD.pack(length)


def encode_batch(items: Iterable[Item]) -> bytes:
    """Return the batch of ``items``. Failures must come from :func:`failure`."""
    parts: list[bytes] = []
    length, head = 0, record_head(0)
    for item in items:
        if isinstance(item, str):
            parts += _HEAD.pack(_FAILED | len(item)), item.encode()
            continue
        if len(item) != length:
            length, head = len(item), record_head(len(item))
        parts += head, item
    return b"".join(parts)


def is_uniform(data: bytes, count: int) -> bool:
    """Whether a batch is ``count`` bundles of one length, as most are. Takes no Python loop."""
    stride, rest = divmod(len(data), count)
    if rest or not HEAD_BYTES <= stride <= MAX_RECORD_BYTES:
        return False
    head = record_head(stride - HEAD_BYTES)
    return all(data[at::stride].count(head[at]) == count for at in range(HEAD_BYTES))


def decode_batch(data: bytes, count: int | None = None) -> list[Item]:
    """Split a batch into its items. The bundles themselves are not checked.

    Args:
        count: How many items it must have; by default 1 to ``MAX_BATCH``.

    Raises:
        Malformed: It is not a sequence of that many records.
    """
    if count and is_uniform(data, count):
        stride = len(data) // count
        return [data[at + HEAD_BYTES : at + stride] for at in range(0, len(data), stride)]
    items: list[Item] = []
    position, end, most = 0, len(data), MAX_BATCH if count is None else count
    while position < end:
        if len(items) == most:
            raise Malformed(f"the batch has more than {most} items")
        start = position + HEAD_BYTES
        if start > end:
            raise Malformed(f"the batch ends within item {len(items)}")
        (head,) = _HEAD.unpack_from(data, position)
        position = start + (head & MAX_RECORD_BYTES)
        if position > end:
            raise Malformed(f"the batch ends within item {len(items)}")
        record = data[start:position]
        items.append(_reason(record, len(items)) if head & _FAILED else record)
    if len(items) < (count or 1):
        raise Malformed(f"the batch has {len(items)} items instead of {count or 'at least 1'}")
    return items


def decode_inputs(data: bytes, count: int | None = None) -> list[bytes]:
    """Split an input batch, which cannot hold failures. Otherwise as :func:`decode_batch`."""
    items = decode_batch(data, count)
    bundles = [item for item in items if isinstance(item, bytes)]
    if len(bundles) != len(items):
        raise Malformed("an input of the batch is marked as failed")
    return bundles


def _reason(record: bytes, number: int) -> str:
    if not (1 <= len(record) <= MAX_FAILURE_BYTES and record.isascii()):
        raise Malformed(f"the failure of item {number} is not 1 to 256 ASCII characters")
    text = record.decode()
    if not text.isprintable():
        raise Malformed(f"the failure of item {number} has control characters")
    return text
