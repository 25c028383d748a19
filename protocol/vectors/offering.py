"""Vectors for ``offers.md``: which jobs a volunteer skips."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import product
from typing import Any

from p2pfleet.core.model.needs import accepted_needs
from p2pfleet.core.rules.consent import unaccepted

NEEDS = (
    (),
    ("contrib_ops",),
    ("all_contrib_ops", "contrib_ops"),
    ("many_tensors",),
    ("contrib_ops", "many_tensors"),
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
