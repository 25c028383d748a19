"""Reputation over time, reconstructed from the stored verdicts."""

from types import SimpleNamespace

from p2pfleet.core.model.ids import peer_text
from p2pfleet.runtime.reputation_history import POINTS_MAX, history_view

HONEST, LIAR = b"h" * 32, b"l" * 32


def histories(moves, counts):
    store = SimpleNamespace(latest_moves=lambda most: moves[::-1][:most])
    records = [
        {"peer": peer_text(peer), "agreed": agreed, "contradicted": contradicted}
        for peer, (agreed, contradicted) in counts.items()
    ]
    return [one["history"] for one in history_view(store, records)]


def test_a_liar_falls_at_the_time_it_is_caught():
    moves = [
        (LIAR, "matched", 10), (HONEST, "matched", 10),
        (LIAR, "failed audit", None), (HONEST, "differed", 20), (HONEST, "audited", 30),
    ]  # fmt: skip

    assert histories(moves, {HONEST: (2, 0), LIAR: (1, 1)}) == [
        [[10, 0.5], [10, 0.6667], [30, 0.75]],
        [[10, 0.5], [10, 0.6667], [20, 0.5]],
    ]


def test_a_long_history_is_thinned_and_ends_at_the_current_score():
    (history,) = histories([(HONEST, "matched", at) for at in range(9_998)], {HONEST: (9_998, 0)})

    assert len(history) <= POINTS_MAX + 1
    assert history[-1] == [9_997, 0.9999]
