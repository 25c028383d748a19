"""A job's view names the peer and the way by which its manifest first arrived."""

from __future__ import annotations

from typing import Any

import pytest

from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import Millis, peer_text
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Deliver
from p2pfleet.ports.network import Announced, NetworkEvent, Received
from p2pfleet.runtime import inbound
from p2pfleet.runtime.views.jobs import ended_view
from tests.core.bench import Bench
from tests.core.samples import BOB, NETWORK, PAULA, SAMPLE, unseal

GOSSIPED, DELIVERED = encode(SAMPLE.sealed), encode(Deliver(SAMPLE.sealed))


def view_of(bench: Bench) -> Any:
    return ended_view(bench.node.jobs[SAMPLE.job].ended("active", None, Millis(0)))


@pytest.mark.parametrize(
    ("first", "by"),
    [
        (Announced(BOB, GOSSIPED), "gossip"),
        (Announced(PAULA, GOSSIPED), "gossip"),
        (Received(PAULA, DELIVERED), "publisher"),
        (Received(BOB, DELIVERED), "repair"),
    ],
)
def test_the_first_arrival_is_kept(
    first: Announced | Received, by: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbound, "open_bytes", lambda data: SAMPLE)  # samples have no real keys
    monkeypatch.setattr(inbound, "open_sealed", unseal)
    bench = Bench()
    arrivals: list[NetworkEvent] = [first, Announced(BOB, GOSSIPED), Received(PAULA, DELIVERED)]
    for arrival in arrivals:
        event = inbound.interpret(arrival, NETWORK)
        assert isinstance(event, ev.ManifestReceived)
        bench.tell(event)
    assert view_of(bench)["heard"] == {"from": peer_text(first.peer), "by": by}


def test_an_own_job_was_heard_from_nobody() -> None:
    bench = Bench(PAULA)
    bench.tell(ev.ManifestReceived(PAULA, SAMPLE))
    assert "heard" not in view_of(bench)


def test_a_restored_job_is_from_the_disk_even_if_gossip_repeats_it() -> None:
    bench = Bench()
    bench.tell(ev.JobRestored(SAMPLE, False, "active", None, (), ()))
    bench.tell(ev.ManifestReceived(BOB, SAMPLE, gossiped=True))
    assert view_of(bench)["heard"] == {"from": None, "by": "disk"}
