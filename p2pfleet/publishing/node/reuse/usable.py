"""Decide whether a stored output answers a row, and name the causes for which it may not."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from p2pfleet.core.errors import option
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.evidence.screening import fits
from p2pfleet.publishing.records.usage import WHOLE_UNIT

if TYPE_CHECKING:
    from p2pfleet.tables.inputs import Array

GONE, CAUGHT, SINGLE, IN_UNITS, IN_PROJECT = "gone", "caught", "single", "in_units", "in_project"
EARLIER_PRIVATE, EARLIER_NETWORK, SPARSE = "earlier_private", "earlier_network", "sparse"
_CAUSES: Final = {
    GONE: "their results were deleted to make room, or are damaged",
    CAUGHT: "their volunteers were caught giving wrong results",
    SINGLE: "they rest on one signature, and this task asks for two",
    SPARSE: "their job's audits are too sparse for a table of this size (a wider bound: {})",
    IN_UNITS: "with this model a row's result may depend on the other rows of its unit",
    IN_PROJECT: "a project's volunteers computed them, so only that project reuses them",
    EARLIER_PRIVATE: "their job was private, so only this folder's earlier key opens its results",
    EARLIER_NETWORK: "this folder's earlier key published their job in another network",
    "quorum": "their job needed fewer agreeing volunteers than this task does ({})",
    "confidence": "they were not checked to the {} that this task needs",
    "assume_faulty": "their job allowed for fewer faulty volunteers than this task does ({})",
    "exact": "this task has {}, and they were computed without it",
    "strict": "this task has {}, and they were computed without it",
    "tolerance": "they were compared with a different {}",
    "audit": "their job audited a smaller share than this task asks for ({})",
    "max_wrong": "too few of them were audited to meet this task's {}",
    "ringers": "their job had a smaller share of hidden test units than this task ({})",
    "private": "their job or this task is private ({})",
    "volunteers": "their job was open to others than this task's {}",
}


def cause_text(cause: str) -> str:
    """Word one of the causes above, or the name of a term that earlier results do not meet."""
    term = "max_wrong" if cause == SPARSE else cause
    return _CAUSES.get(cause, "their job had a different {}").format(option(term))


class Usable(NamedTuple):
    """A well-formed output of one item.

    Attributes:
        faulty: The offsets of the rows that are NaN or infinite.
        tokens: The length of a generated answer.
        ended: Its last token is an end token.
    """

    faulty: Collection[int] = ()
    tokens: int = 0
    ended: bool = False

    def answers(self, offset: int) -> bool:
        """Whether it has the result of the key whose entry has ``offset``."""
        if offset < WHOLE_UNIT:
            return self.ended or self.tokens < WHOLE_UNIT - offset
        return not self.faulty if offset == WHOLE_UNIT else offset not in self.faulty


def usable(
    layout: RowLayout, item: int, outputs: Mapping[str, Array], end_tokens: Collection[int]
) -> Usable | None:
    """Examine a settled item. Returns ``None`` if a table would show all its rows as errors."""
    if layout.vocabulary:
        tokens = outputs["tokens"]
        if not tokens.size or tokens.min() < 0 or tokens.max() >= layout.vocabulary:
            return None
        return Usable((), tokens.size, int(tokens[-1]) in end_tokens)
    faulty = set[int]()
    for name, shape in layout.outputs:
        output = outputs[name]
        if not fits(output.shape, (layout.lengths[item], *shape[1:])):
            return None
        finite = np.isfinite(output).reshape(layout.lengths[item], -1).all(axis=1)
        faulty.update(np.flatnonzero(~finite).tolist())
    return Usable(faulty or ())
