"""Volunteers with one thread and with several check each other's answers."""

from __future__ import annotations

from itertools import permutations

import pytest

from tests.e2e.small_network import small_network
from tests.generation.networks import volunteer
from tests.generation.tiny import Plain, decoder
from tests.support.generation.jobs import DECODING, PROMPTS, penalised, staged

pytestmark = pytest.mark.e2e


@pytest.mark.long
def test_nobody_is_penalised_whoever_drafts_and_whoever_checks(tmp_path):
    model = decoder("genai", vocabulary=140_000)  # large enough for separate weights
    expected = [Plain(model).greedy(prompt, DECODING.max_tokens) for prompt in PROMPTS]
    with small_network(tmp_path) as net:
        threaded, single = volunteer(net, "threads", slots=2), volunteer(net)
        for first, second in permutations((threaded, single), 2):
            assert staged(net, model, first, second, audit=1.0) == expected
            threads = {child.num_threads() for child in first.children()}
            assert threads == {2 if first is threaded else 1}
        assert penalised(net, {}) == []
        assert all(net.records()[one.peer][0] > 0 for one in net.volunteers)
