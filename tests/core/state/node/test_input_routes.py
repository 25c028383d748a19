"""Test the routing of inputs among volunteers, and who stays connected to the publisher."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import PeerId, sha256
from p2pfleet.core.rules import claims, shards
from p2pfleet.core.state.job.aggregator import STARVED_MS
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.handlers.shards import peer_targets
from p2pfleet.core.state.node.input_routes import Route
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench
from tests.core.samples import ALICE, BOB, CAROL, DAVE, MALLORY, PAULA, Poll, manifest, seal, unseal

PACK = sha256(b"a pack")
MEMBERS = (ALICE, BOB, CAROL, DAVE)


def volunteer(
    me: PeerId = ALICE, total_bytes: int = 2**30, **how: Any
) -> tuple[Bench, Job, list[Any]]:
    """A volunteer that has opened a job. Mallory has joined it, but is not connected."""
    bench, others = Bench(me), [one for one in MEMBERS if one != me]
    bench.meet(PAULA, *others)
    sealed = unseal(seal(replace(manifest(units=40, **how), total_bytes=total_bytes)))
    bench.tell(ev.ManifestReceived(PAULA, sealed))
    job = bench.node.jobs[sealed.job]
    for other in (*others, MALLORY):
        job.participants.join(other)
    return bench, job, bench.tell(ev.JobOpened(job.id)) + bench.wait(13_000)


def ranked(job: Job, run: int) -> list[PeerId]:
    return sorted(MEMBERS, key=lambda one: claims.rank(job.manifest.salt, run, one))


def test_with_the_publisher_no_proxy_is_asked_and_without_it_all_members_in_one_order() -> None:
    bench, job, _ = volunteer()
    assert {bench.node.input_route(job.id, unit, PACK) for unit in range(40)} == {
        Route(direct=True)
    }
    bench.tell(ev.PeerDisconnected(PAULA))
    others = sorted(MEMBERS[1:], key=lambda one: shards.rank(job.manifest.salt, 0, one))
    routes = {bench.node.input_route(job.id, unit, PACK) for unit in range(40)}
    assert routes == {Route(proxies=tuple(others))}


def test_an_earlier_claimant_is_a_holder_unless_it_is_excluded() -> None:
    bench, job, _ = volunteer()
    bench.hear(Poll(job.id)[BOB].says(ms.Claim((7,))))
    assert bench.node.input_route(job.id, 7, PACK).holders == (BOB,)
    job.settlement.excluded[BOB] = True
    assert bench.node.input_route(job.id, 7, PACK).holders == ()


def test_the_keepers_of_a_pack_are_the_connected_peers_that_declare_this_one() -> None:
    bench, job, _ = volunteer()
    for one, pack in ((BOB, PACK), (MALLORY, PACK), (CAROL, sha256(b"another"))):
        bench.hear(Poll(job.id)[one].says(ms.Keep((pack,))))
    assert bench.node.input_route(job.id, 7, PACK).holders == (BOB,)


def test_a_node_downloads_only_its_own_units_for_a_later_rank_or_as_a_proxy() -> None:
    bench, job, _ = volunteer()
    assert job.volunteer.held
    for unit in range(40):
        order = ranked(job, unit)
        is_first = unit in job.volunteer.held and order.index(ALICE) < order.index(BOB)
        assert bench.node.downloads_for(job.id, BOB, unit, PACK, False) == is_first
    assert bench.node.downloads_for(job.id, BOB, 0, PACK, True)
    for field, value in (("custody_bytes", 0), ("disk_trouble", "the disk is full")):
        before = getattr(bench.node, field)
        setattr(bench.node, field, value)
        assert not bench.node.downloads_for(job.id, BOB, 0, PACK, True)
        setattr(bench.node, field, before)
    bench.tell(ev.PeerDisconnected(PAULA))
    assert not bench.node.downloads_for(job.id, BOB, 0, PACK, True)


def test_the_aggregator_stays_with_the_publisher_and_the_next_joins_if_the_shard_starves() -> None:
    order = shards.reporters(manifest().salt, 0, MEMBERS)
    for place, total_bytes, expected in (
        (0, 2**30, [True, True]),
        (1, 2**30, [False, True]),
        (0, 2**20, [True, True]),
    ):
        bench, job, _ = volunteer(order[place], total_bytes, shards=4)
        job.shards.home, job.aggregator.undecided = 0, (0, bench.now)
        job.shards.members[0] = {one: True for one in MEMBERS if one != order[place]}
        here = bench.node.membership.here
        calls = [
            PAULA in peer_targets(job, here, bench.now + waited)[-1].whom
            for waited in (0, STARVED_MS)
        ]
        assert calls == expected


def test_the_publisher_keeps_one_member_of_each_unfinished_shard() -> None:
    bench = Bench(PAULA, slots=0)
    bench.meet(*MEMBERS)
    sealed = unseal(seal(replace(manifest(units=40, shards=4), total_bytes=2**30)))
    bench.tell(ev.ManifestReceived(PAULA, sealed))
    job = bench.node.jobs[sealed.job]
    for one, shard in zip(MEMBERS, (0, 0, 0, 2), strict=True):
        job.participants.join(one, shard)
    first = shards.reporters(job.manifest.salt, 0, MEMBERS[:3])[0]
    assert peer_targets(job, bench.node.membership.here, bench.now)[-1].here == (first, DAVE)
