"""Derive a generation job's times from two measurements: one pass, and one step alone."""

from typing import Final, NamedTuple

from p2pfleet.core.model.decoding import GROUP_UNITS

TRIAL_TOKENS: Final = 32
LEAST_TRIAL_TOKENS: Final = 8
DOUBLING_TOKENS: Final = 1024
"""A step takes about twice as long at this position as at the start, in a model of up to 1 GiB."""
USUAL_SLOTS: Final = 8
USUAL_CACHE_BYTES: Final = 512 * 2**20
WEIGHTS_A_CACHED_TOKEN: Final = 10_000
"""The approximate ratio of the weights' size to one token's KV cache."""


def trial_tokens(weights_bytes: int) -> int:
    """Return how many tokens the trial generates alone: fewer for a larger model."""
    return max(LEAST_TRIAL_TOKENS, TRIAL_TOKENS * 2**30 // max(2**30, weights_bytes))


class Pace(NamedTuple):
    """A model's speed on one core.

    Attributes:
        token_us: The time of one token in a pass over a text.
        step_us: The time to generate one token alone, after a short text.
        weights_bytes: The size of the weights, which every call reads.
    """

    token_us: float
    step_us: float
    weights_bytes: int = 0

    def worst_us(self, text: int, answer: int) -> int:
        """Return the worst-case time for ``text`` tokens, of which ``answer`` are generated.

        In that case the check fails, and the checker rereads the prompt and generates the answer.
        """
        doubling = max(DOUBLING_TOKENS, self.weights_bytes >> 20)
        steps_us = answer * self.step_us * (1 + (text - answer / 2) / doubling)
        return round(2 * text * self.token_us + steps_us)

    def usual_us(self, prompt: float, answer: float, rows: int) -> int:
        """Return the time to read ``prompt`` tokens and generate ``answer`` in a group of ``rows``.

        The rows share the part of a step that reads the weights.
        """
        shared_us = max(0.0, self.step_us - self.token_us)
        return round((prompt + answer) * self.token_us + answer * shared_us / rows)


def usual_rows(prompts: int, text: int, weights_bytes: int) -> int:
    """Return how many of ``prompts`` a slot decodes together, if texts have ``text`` tokens."""
    fitting = USUAL_CACHE_BYTES // max(1, text * weights_bytes // WEIGHTS_A_CACHED_TOKEN)
    return max(1, min(GROUP_UNITS // 2, prompts // USUAL_SLOTS, fitting))
