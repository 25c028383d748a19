"""Decode one pass greedily, by the rules of transformers with timestamps."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from .builder import FLOAT, INT, Builder
from .layers import MASKED, Whisper

CLEAR = 10.0
"""The largest margin and the lowest log probability. It sets the scale of the tolerance."""
LEAD = 50
"""A pass that continues a segment begins at most so many steps of 20 ms before it."""

_STAMPS = 1501
# The states of a row: what it must choose next, or what it chose last.
_LANGUAGE, _FIRST, _OPENED, _TEXT, _CLOSED = range(5)


class Requests(NamedTuple):
    """What is asked for each row of a pass.

    Attributes:
        language: The token to take unless the model is sure of another.
        odds: The log odds from which it is sure.
        task: The task's token.
        detects: Only the language is wanted.
    """

    language: str
    odds: str
    task: str
    detects: str


def _choose(
    g: Builder, rules: Mapping[str, Any], scores: str, state: str, earliest: str
) -> tuple[str, str]:
    """Return each row's best allowed token, and by how much it won."""
    first_stamp = rules["no_timestamps_token_id"] + 1
    masks = np.zeros((5, first_stamp), np.float32)
    masks[:, [*(rules.get("suppress_tokens") or ()), first_stamp - 1]] = MASKED
    masks[[_LANGUAGE, _FIRST]] = masks[_CLOSED, : rules["eos_token_id"]] = MASKED
    masks[_LANGUAGE, list((rules.get("lang_to_id") or {}).values())] = 0
    initial = rules.get("max_initial_timestamp_index")
    latest = [-1, _STAMPS if initial is None else initial, -1, _STAMPS, _STAMPS]

    words, stamps = g.Split(scores, [first_stamp, _STAMPS], axis=1, outputs=2)
    times = g.Range(0, _STAMPS, 1)
    low, high = (g.Unsqueeze(one, [1]) for one in (earliest, g.Gather(latest, state)))
    stamps = g.Where(g.Or(g.Less(times, low), g.Greater(times, high)), MASKED, stamps)
    found = []
    for part in (g.Add(words, g.Gather(masks, state)), stamps):
        values, places = g.TopK(part, [2], outputs=2)
        best, second = (g.Gather(values, rank, axis=1) for rank in (0, 1))
        found.append((best, g.Sub(best, second), g.Gather(places, 0, axis=1)))
    (best_word, word_lead, word), (_, stamp_lead, stamp) = found
    # A timestamp follows if all of them together are likelier than any other token.
    lead = g.Sub(g.ReduceLogSumExp(stamps, [1], keepdims=0), best_word)
    is_stamp = g.Greater(lead, 0.0)
    token = g.Where(is_stamp, g.Add(stamp, first_stamp), word)
    return token, g.Min(g.Abs(lead), g.Where(is_stamp, stamp_lead, word_lead), CLEAR)


def _language_odds(g: Builder, scores: str, languages: Sequence[int]) -> str:
    """Return the log odds of each row's likeliest language against all others."""
    ranked, _ = g.TopK(g.Gather(scores, languages, axis=1), [len(languages)], outputs=2)
    others = g.Slice(g.Pad(ranked, [0, 0, 0, 1], MASKED), [1], [len(languages) + 1], [1])
    odds = g.Sub(g.Gather(ranked, 0, axis=1), g.ReduceLogSumExp(others, [1], keepdims=0))
    return str(g.Min(odds, 2 * CLEAR))


def transcribe(
    g: Builder,
    model: Whisper,
    rules: Mapping[str, Any],
    cross: Sequence[str],
    prompt: str,
    asked: Requests,
) -> tuple[str, str, str, str]:
    """Detect each row's language, then decode it after the ``prompt`` [1, n] and the task.

    Returns:
        The choices: whether the language is sure, the language, and the tokens. Then their
        margins; the log probabilities of no speech and of the mean token; and the timestamp of a
        segment that was begun and not finished, or 0.
    """
    end, first_stamp = rules["eos_token_id"], rules["no_timestamps_token_id"] + 1
    rows, languages = g.Shape(asked.task), list((rules.get("lang_to_id") or {}).values())
    prompts = g.Expand(prompt, g.Concat(rows, [1], axis=0))
    read = g.Add(g.Size(prompt), 2 if languages else 0)

    def body(
        step: str, given: str, state: str, earliest: str, resume: str, *past: str
    ) -> list[str]:
        scores, present = model.decode(given, past, cross)
        token, margin = _choose(g, rules, scores, state, earliest)
        is_first, last = g.Equal(step, 0), g.Gather(given, -1, axis=1)
        sure = g.Sub(_language_odds(g, scores, languages or [end]), asked.odds)
        forced = g.Where(
            is_first,
            g.Where(g.Greater(sure, 0.0), -1, asked.language),
            g.Where(g.Or(g.Equal(last, end), asked.detects), end, -1),
        )
        is_free = g.Less(forced, 0)
        token, margin = g.Where(is_free, token, forced), g.Where(is_free, margin, CLEAR)
        time, is_open = g.Sub(token, first_stamp), g.Not(g.Equal(token, end))
        is_stamp, closes = g.GreaterOrEqual(time, 0), g.Equal(state, _TEXT)
        opens_next = g.And(is_stamp, g.Equal(state, _CLOSED))
        after_word = g.Where(is_first, _FIRST, _TEXT)
        after = g.Where(is_stamp, g.Where(closes, _CLOSED, _OPENED), after_word)
        counts = g.Cast(g.And(is_free, g.Not(is_first)), to=FLOAT)
        score = g.Squeeze(g.GatherElements(scores, g.column(token), axis=1), [1])
        # The second step reads the whole prompt, and each later one the token before it.
        both = g.Concat(prompts, g.stack(token, asked.task), axis=1)
        span = g.Where(is_first, 0, -2), g.Where(is_first, read, -1)
        return [
            g.some(is_open), g.Slice(both, *map(g.column, span), [1]),
            g.Where(is_open, after, state),
            g.Where(is_stamp, g.Add(time, g.Where(closes, 0, 1)), earliest),
            g.Where(opens_next, g.Sub(g.Max(last, g.Sub(token, LEAD)), first_stamp), resume),
            *present,
            g.Identity(token), margin, g.Mul(score, counts), counts,
            g.Gather(scores, first_stamp - 2, axis=1), g.Identity(sure),
        ]  # fmt: skip

    carried = [(g.Gather(prompts, [-1], axis=1), INT)]
    carried += [(g.filled(rows, one), INT) for one in (_LANGUAGE, 0, 0)]
    carried += [(one, FLOAT) for one in model.empty_cache(rows)]
    _, state, _, resume, *_, tokens, margins, score, counts, silent, sure = g.loop(
        g.Sub(rules["max_length"] + 1, read), carried, [INT, *[FLOAT] * 5], body
    )
    mean, sure = (
        g.Div(g.ReduceSum(score, [0]), g.Max(g.ReduceSum(counts, [0]), 1.0)),
        g.Gather(sure, [0]),
    )
    scores = g.Max(g.Transpose(g.Concat(g.Gather(silent, [0]), mean, axis=0)), -CLEAR)
    # Only a row that has ended is padded with the end token, whatever the others do.
    missing = g.Concat(g.Sub(rules["max_length"], g.Shape(tokens, end=1)), rows, axis=0)
    padding = g.Expand(g.Where(g.Equal(g.Gather(tokens, [-1]), end), end, -1), missing)
    tokens = g.Concat(g.ones(g.Greater(sure, 0.0)), tokens, padding, axis=0)
    margins = g.Concat(g.Min(g.Abs(sure), CLEAR), margins, g.filled(missing, CLEAR), axis=0)
    resume = g.Where(g.Equal(state, _CLOSED), 0, resume)
    return g.Transpose(tokens), g.Transpose(margins), scores, resume
