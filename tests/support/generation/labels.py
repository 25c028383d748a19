"""A decoder that chooses labels, and a count of its calls."""

from __future__ import annotations

import struct

import pytest

from p2pfleet.publishing.node.submit.generation.trial import CHOICES_TOLERANCE
from p2pfleet.runtime.executor.comparison import verdict
from p2pfleet.sandbox.inside.generation.tree_cache import TreeCache
from tests.generation import masked
from tests.generation.masked import with_masks
from tests.generation.tiny import decoder, prepared
from tests.support.generation.masks import packed


def model(layout="genai", prepare=prepared, **how):
    return with_masks(prepare(decoder(layout, **how)), masked.encoded(2))


def same(outputs, expected):
    pairs = zip(outputs, expected, strict=True)
    return all(verdict(one, other, CHOICES_TOLERANCE) == "same" for one, other in pairs)


@pytest.fixture
def calls(monkeypatch):
    """The tokens and the rows of logits of each call with tree attention."""
    seen, run = [], TreeCache._run

    def counted(cache, call, at):
        logits = run(cache, call, at)
        seen.append((len(call.tokens), len(at)))
        return logits

    monkeypatch.setattr(TreeCache, "_run", counted)
    return seen


def entry(choices=(), forced=-1):
    """Return a mask of four tokens, which allows only the first."""
    values = 4, 1, 2, len(choices), 0, 1, 1, 1, 0, -1, forced, *choices
    return "2:" + packed(struct.pack(f"<4I4H2hi{len(choices)}i", *values))
