"""Vectors for ``offers.md`` and ``batches.md``: which jobs a volunteer skips, and batches."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import product
from typing import Any

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.job import Exact
from p2pfleet.core.model.needs import accepted_needs
from p2pfleet.core.rules.consent import unaccepted
from p2pfleet.core.wire.batches import decode_batch, encode_batch
from p2pfleet.core.wire.tensors import digest_of
from p2pfleet.runtime.executor.comparison import batch_verdict

NEEDS = (
    (),
    ("contrib_ops",),
    ("all_contrib_ops", "contrib_ops"),
    ("many_tensors",),
    ("contrib_ops", "many_tensors"),
    ("contrib_ops", "state_ops"),
    ("in_place", "states"),
    ("float_products",),
    ("unfused",),
    ("pictures",),
    ("a later need",),
)


def offers() -> Iterable[dict[str, Any]]:
    for setting, needs in product((None, False, True), NEEDS):
        accepts = accepted_needs(setting)
        yield {
            "about": f"contrib_ops {setting}, needs: {', '.join(needs) or 'none'}",
            "contrib_ops": setting,
            "accepts": accepts,
            "needs": needs,
            "skips": bool(unaccepted(needs, accepts)),
        }


def batches() -> Iterable[dict[str, Any]]:
    for about, data, count in (
        ("two bundles", encode_batch([b"\x90", b"\x90"]), 2),
        ("a failure between two", encode_batch([b"\x90", "cpu: too long", b""]), 3),
        ("a record too many", encode_batch([b"\x90", b"\x90"]), 1),
        ("a record too few", encode_batch([b"\x90"]), 2),
        ("a truncated length", b"\0\0\0", 1),
        ("a truncated record", b"\0\0\0\2\x90", 1),
        ("an empty failure", b"\x80\0\0\0", 1),
        ("a failure with a line feed", b"\x80\0\0\2a\n", 1),
        ("a failure of 257 characters", b"\x80\0\1\1" + b"a" * 257, 1),
    ):
        yield {"about": about, **_batch(data, count)}
    own = encode_batch([b"\x90", "cpu: too long"])
    for about, items in (
        ("compared: any two failures are the same", [b"\x90", "memory: too much"]),
        ("compared: a result is not a failure", [b"\x90", b"\x90"]),
        ("compared: items are matched by position", ["cpu: too long", b"\x90"]),
    ):
        data = encode_batch(items)
        same = batch_verdict(data, own, Exact()) == "same"
        yield {"about": about, **_batch(data, 2), "own": _batch(own, 2), "same": same}


def _batch(data: bytes, count: int) -> dict[str, Any]:
    try:
        items = [
            {"failure": item} if isinstance(item, str) else {"bundle": item.hex()}
            for item in decode_batch(data, count)
        ]
    except Malformed:
        items = None
    return {"batch": data.hex(), "digest": digest_of(data).hex(), "count": count, "items": items}
