"""The demo's story: mishaps leave a quorum, and no line is told unless a node reports it."""

from types import SimpleNamespace

import pytest
import trio

from p2pfleet.local.testnet_file import NodeRecord, choose_roles
from p2pfleet.testnet.demo import story as demo_story
from p2pfleet.testnet.demo.story import QUORUM, Story, cast_of


@pytest.mark.parametrize(
    ("nodes", "liars"), [(3, 0), (3, 1), (4, 1), (5, 0), (5, 1), (9, 7), (200, 3)]
)
def test_a_quorum_of_honest_nodes_outlasts_the_mishaps(nodes, liars):
    cast = cast_of(nodes, liars)
    lying, driving = choose_roles(nodes, liars, cast.cars, ())
    assert len(set(range(nodes)) - lying - {cast.killed, cast.leaving}) >= QUORUM
    assert {number for number, name in enumerate(cast.names) if "Car" in name} == driving
    assert len(set(cast.names)) == nodes
    assert cast.leaving in {*driving, None}


def test_the_default_demo_has_every_mishap():
    assert cast_of(5, 1)[1:] == (2, 0, 3)


def told(monkeypatch, *, moves, paused, open_units, contradicted):
    """Return the events of one look at nodes that answer so, and the cars that were sent off."""
    readings = {"is_moving": moves, "is_on_wifi": not moves, "state_of_charge_pct": 80}
    status = {
        "readings": {name: {"value": value} for name, value in readings.items()},
        "paused": paused, "executed": 2, "works_on": [{"claimed": 2}],
    }  # fmt: skip
    job = {"units": 36, "settled": 30, "certified": 6 - open_units}
    records = [{"peer": "4", "contradicted": contradicted, "score": 0.33}]
    for name, reply in (("JOB", job), ("REPUTATION", records)):

        async def call(_, reply=reply, **__):
            return reply

        monkeypatch.setattr(demo_story, name, SimpleNamespace(call=call))
    sent, nodes = [], [NodeRecord(number, number == 4, peer=str(number)) for number in range(5)]
    network = SimpleNamespace(nodes=nodes, status=lambda _: status, drive=sent.append)
    story = Story(network, cast_of(5, 1), print)
    trio.run(story.watch, None, "job")
    return [one["event"] for one in story.events], sent


@pytest.mark.parametrize(
    ("moves", "paused", "open_units", "contradicted", "expected"),
    [
        (False, False, 5, 0, ([], [3])),
        (True, False, 5, 0, ([], [3])),
        (True, True, 0, 0, ([], [])),
        (True, True, 5, 0, (["drove_off"], [])),
        (True, True, 5, 1, (["drove_off", "caught"], [])),
    ],
)
def test_a_line_needs_its_event(monkeypatch, moves, paused, open_units, contradicted, expected):
    answers = {"moves": moves, "paused": paused, "open_units": open_units}
    assert told(monkeypatch, **answers, contradicted=contradicted) == expected
