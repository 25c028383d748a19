"""Finding the network without anybody whom its file names: by the address book, and on the LAN."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from p2pfleet.testnet.netns import Internet
from tests.e2e.hosts import Tag, wants_hosts
from tests.e2e.local import NodeProcess
from tests.support.e2e.nodes import Place, own_id, peers
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, wants_hosts]

BACK_WITHIN_S = 30.0


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Place]:
    tag = Tag(monkeypatch)
    with Internet(seed=6) as internet, contextlib.ExitStack() as stack:
        yield Place(tmp_path, internet, stack)
    assert not tag.in_hosts()


def seconds_until(what: str, holds: Callable[[], object], since: float) -> float:
    wait_until(what, holds)
    return time.monotonic() - since


def test_a_restarted_node_finds_its_network_with_every_bootstrap_gone(
    place: Place, latency
) -> None:
    first = place.node(place.internet.host("first"), "bootstrap")
    first.start()
    place.write(*first.client.call("status")["addresses"][:1])
    nodes = [place.node(place.internet.host(f"node-{number}")) for number in range(3)]
    with ThreadPoolExecutor() as threads:
        list(threads.map(NodeProcess.start, nodes))
    wait_until("everybody knows everybody", lambda: all(len(peers(one)) == 3 for one in nodes))

    gone, lost_id = own_id(first), own_id(nodes[0])
    first.kill()
    # Not even a refusal comes from there any more.
    place.internet.cut([place.internet.hosts["first"]])
    lost, *others = nodes
    lost.stop()
    for one in others:
        wait_until("it is missed", lambda one=one: lost_id not in peers(one))
    since = time.monotonic()
    lost.start()
    started = time.monotonic() - since
    took = seconds_until("it is back", lambda: peers(lost), since)
    print(f"back after {took:.1f} s, of which it took {started:.1f} s to start")
    assert gone not in peers(lost)
    # How long a process takes to start says more about what else runs on the machine.
    latency(took - started, BACK_WITHIN_S)
    wait_until("it knows all of them", lambda: len(peers(lost)) == 2)


def test_two_fresh_nodes_on_one_lan_find_each_other(place: Place, latency) -> None:
    office = [place.node(place.internet.host(name, lan="office")) for name in ("desk", "shelf")]
    stranger = place.node(place.internet.host("elsewhere", lan="attic"))
    with ThreadPoolExecutor() as threads:
        list(threads.map(NodeProcess.start, [*office, stranger]))
    since = time.monotonic()
    took = seconds_until("they are connected", lambda: peers(office[0]), since)
    print(f"connected {took:.1f} s after both were up")
    latency(took, BACK_WITHIN_S)
    assert list(peers(office[0])) == [own_id(office[1])]
    assert not peers(stranger)
    wait_until("both have the connection", lambda: peers(office[1]))
    found_by = {peer["found_by"] for one in office for peer in one.client.call("peers")}
    assert found_by - {"inbound"} == {"mdns"}


def test_a_node_whose_address_changes_is_back_at_once_and_tells_the_new_one(
    place: Place, latency
) -> None:
    hosts = [place.internet.host(name) for name in ("still", "moving")]
    still, moving = (place.node(host) for host in hosts)
    still.start()
    place.write(*still.client.call("status")["addresses"][:1])
    moving.start()
    wait_until("they are connected", lambda: peers(still) and peers(moving))

    since = time.monotonic()
    ip = hosts[1].renumber()
    name = own_id(moving)
    took = seconds_until(
        "it comes from there", lambda: f"/{ip}/" in peers(still).get(name, ""), since
    )
    print(f"back from its new address after {took:.1f} s")
    latency(took, 15)
    assert any(f"/{ip}/" in one for one in moving.client.call("status")["addresses"])
