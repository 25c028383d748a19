"""Volunteers with one thread, with several, and of release 0.6.0 check each other's answers."""

from __future__ import annotations

from itertools import permutations

import pytest

from tests.compat.conftest import old, with_version
from tests.e2e.small_network import small_network
from tests.generation.networks import volunteer
from tests.generation.tiny import Plain, decoder
from tests.support.e2e.releases import released_volunteer
from tests.support.generation.jobs import DECODING, PROMPTS, penalised, staged

__all__ = ["old"]

pytestmark = pytest.mark.e2e


@with_version("0.6.0")
def test_nobody_is_penalised_whoever_drafts_and_whoever_checks(tmp_path, old, version):
    model = decoder("genai", vocabulary=140_000)  # large enough for separate weights
    expected = [Plain(model).greedy(prompt, DECODING.max_tokens) for prompt in PROMPTS]
    with small_network(tmp_path) as net:
        threaded, single = volunteer(net, "threads", slots=2), volunteer(net)
        released = released_volunteer(net, old, slots=1)
        for first, second in permutations((threaded, single, released), 2):
            assert staged(net, model, first, second, audit=1.0) == expected
            threads = {child.num_threads() for child in first.children()}
            assert threads == {2 if first is threaded else 1}
        assert penalised(net, {}) == []
        assert all(net.records()[one.peer][0] > 0 for one in net.volunteers)
