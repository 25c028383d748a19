"""Hypothesis settings for the property tests."""

from __future__ import annotations

from hypothesis import settings

# The same examples at every run, and no time limit an example: other work shares the machine.
settings.register_profile(
    "p2pfleet", settings.get_profile("untimed"), derandomize=True, database=None
)
settings.load_profile("p2pfleet")
