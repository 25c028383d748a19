"""Masks for the tiny decoder, and what they should give, computed without the child's code."""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path

import numpy as np

from p2pfleet.models.generation import packing
from p2pfleet.tasks.masks import Masks
from tests.generation.tiny_model import END, tokenizer

ENDS = (END, 300)
SCHEMA = {"enum": [{"n": n, "ok": ok} for n in (1, 10, 25) for ok in (True, False)]}
CHOICES = ("1", "10", "102", "good", "very good", "very bad")
JSON, CHOSEN, REASONED = range(3)
CLOSING = 70
"""The token that ends the reasoning before the mask ``REASONED``."""


@cache
def encoded(version=1):
    """Return the metadata entry. Release 0.4.0 compiled that of version 1."""
    if version == 1:
        return Path(__file__).with_name("masks_version_1.txt").read_text().strip()
    masks = Masks(tokenizer(), ENDS)
    made = masks.schema(SCHEMA), masks.choices(CHOICES), masks.choices(CHOICES, "", [CLOSING])
    assert made == (JSON, CHOSEN, REASONED)
    return masks.encoded().decode()


def with_masks(model, text=None):
    return packing.with_masks(model, encoded() if text is None else text)


def spelled(text):
    return tokenizer().encode(text).ids


def greedy_json(plain, prompt, version=1):
    """Return the greedy answer among all texts that ``SCHEMA`` allows."""
    starts = ("", " ", "\n", "  ", " \n", "\n ", "\n\n")
    starts, ends = (starts, ENDS) if version == 1 else (starts[:1], ENDS[:1])
    texts = [spelled(start + json.dumps(one)) for start in starts for one in SCHEMA["enum"]]
    left, tokens = [[*text, end] for text in texts for end in ends], []
    while len(left[0]) > len(tokens):
        logits = plain.step([*prompt, *tokens])[0][-1]
        tokens.append(max({one[len(tokens)] for one in left}, key=logits.__getitem__))
        left = [one for one in left if one[: len(tokens)] == tokens]
    return tokens


def probabilities(plain, prompt):
    """Return each choice's probability, with one whole pass for each."""
    paths = [[*spelled(choice), end] for choice in CHOICES for end in ENDS]
    found = np.ones(len(paths))
    for number, path in enumerate(paths):
        rows = np.exp(plain.step([*prompt, *path[:-1]])[0][-len(path) :].astype(float))
        for at, token in enumerate(path):
            allowed = list({one[at] for one in paths if one[:at] == path[:at]})
            found[number] *= rows[at, token] / rows[at, allowed].sum()
    return found.reshape(-1, len(ENDS)).sum(1)


def whole_probabilities(plain, prompt):
    """Return the probabilities under version 2 and their share, with a pass for each spelling."""
    found, last = np.zeros(len(CHOICES)), [*ENDS, *spelled("\n.,;:!")]
    for number, choice in enumerate(CHOICES):
        for form in {choice, choice.capitalize(), choice.title()}:
            for path in (spelled(form), spelled(f" {form}")):
                rows = np.exp(plain.step([*prompt, *path])[0][-len(path) - 1 :].astype(float))
                rows /= rows.sum(1, keepdims=True)
                found[number] += rows[range(len(path)), path].prod() * rows[-1, last].sum()
    return np.append(found / found.sum(), found.sum())
