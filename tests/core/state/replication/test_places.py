"""Test how many peers a host takes, and how volunteers spread over several hosts."""

from collections import Counter

import pytest

from p2pfleet.core import events as ev
from p2pfleet.core.rules.hosts import must_spread, needless_hosts, places_for
from p2pfleet.core.wire import messages as ms
from tests.core.samples import ALICE, BOB, CAROL, GOOD, OWNER, PAULA, Poll, peer
from tests.support.core.hosts import HOST, SECOND, member, opened
from tests.support.core.places import HOSTS, meet, report, sent

HOME, OTHER = HOSTS if needless_hosts(ALICE, HOSTS, HOST.__eq__) else HOSTS[::-1]


def targets(bench):
    """Return the hosts that it dials after a while, and those that it avoids."""
    bench.wait(21_000)
    wants = bench.node.peer_targets
    return {p for one in wants for p in one.whom}, {p for one in wants for p in one.avoid}


def at_both(me, spread=True):
    bench = member(me, *HOSTS, slots=1)
    assert targets(bench) == (set(HOSTS), set())
    meet(bench, *HOSTS)
    for host in HOSTS:
        bench.tell(report(host, spread))
    return bench


def test_places_follow_the_scarcest_resource():
    assert [places_for(mb, 8, 2**20) for mb in (900, 1024, 2048, 2**16)] == [256, 256, 768, 3072]
    assert (places_for(8192, 1, 2**20), places_for(8192, 4, 4096)) == (1024, 512)
    assert [must_spread(100, 256, already) for already in (False, True)] == [False, True]


def test_four_large_hosts_have_places_for_ten_thousand():
    hosts = {peer(f"host {number}") for number in range(4)}
    left = (needless_hosts(number.to_bytes(32), hosts, bool) for number in range(10_000))
    homes = Counter(home for needless in left for home in hosts.difference(needless))
    assert homes.total() == 10_000
    assert max(homes.values()) < places_for(7_000, 4, 65_536)


def test_a_volunteer_keeps_its_first_host_and_takes_the_next_while_that_is_away():
    bench = at_both(ALICE)
    assert targets(bench) == (set(), {OTHER})
    bench.tell(ev.PeerDisconnected(HOME))
    assert targets(bench) == ({HOME}, set())


@pytest.mark.parametrize(("me", "spread"), [(ALICE, False), (PAULA, True), (OWNER, True)])
def test_publishers_and_the_volunteers_of_a_small_project_keep_all_hosts(me, spread):
    bench = at_both(me, spread)
    meet(bench, BOB)
    bench.tell(report(BOB))
    assert targets(bench) == (set(), set())


def test_a_volunteer_visits_the_other_hosts_when_its_name_changes():
    bench = at_both(ALICE)
    bench.tell(ev.PeerDisconnected(OTHER))
    bench.tell(ev.NameChosen("Ann"))
    assert targets(bench) == ({OTHER}, set())
    meet(bench, OTHER)
    bench.tell(report(OTHER))
    assert sent(bench.effects, ms.Named)[OTHER].name == "Ann"
    assert targets(bench) == (set(), {OTHER})


def test_a_host_counts_each_volunteer_once():
    bench = member(HOST, *HOSTS)
    meet(bench, SECOND, ALICE, BOB)
    bench.tell(report(SECOND, size=8, volunteers=(BOB, CAROL)))
    told = sent(bench.wait(11_000), ms.Places)
    assert {p: (one.volunteers, one.spread, len(one.marks)) for p, one in told.items()} == {
        ALICE: (3, True, 0), BOB: (3, True, 0), SECOND: (3, True, 8),
    }  # fmt: skip


def test_a_host_passes_frames_on_to_the_other_host_and_asks_it_in_every_round():
    bench = member(HOST, *HOSTS)
    meet(bench, SECOND, PAULA, ALICE, BOB)
    bench.tell(ev.PlacesCounted(8, 0, 0))
    commit = Poll(opened(bench).job)[ALICE].commits({0: GOOD}, 0)
    assert SECOND in sent(bench.tell(ev.FrameReceived(ALICE, commit)), ms.Deliver)
    for _ in range(3):
        assert sent(bench.wait(2_600), ms.FramesSummary)[SECOND].whole


def test_no_publisher_is_asked_for_a_model_beside_the_host():
    bench = at_both(ALICE)
    meet(bench, PAULA, BOB)
    assert bench.node.fellow_volunteers() == [BOB]
