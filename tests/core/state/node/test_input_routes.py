"""Test the routing of inputs among volunteers, and who stays connected to the publisher."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import PeerId, cid_of, sha256
from p2pfleet.core.rules import claims, shards
from p2pfleet.core.state.job.aggregator import STARVED_MS
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.handlers.shards import peer_targets
from p2pfleet.core.state.node.input_routes import ALLOWANCE_FIRST, route
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, only
from tests.core.samples import ALICE, BOB, CAROL, DAVE, MALLORY, PAULA, Poll, manifest, seal, unseal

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


def test_every_voter_asks_the_connected_members_that_rank_before_it() -> None:
    asked = 0
    for me in MEMBERS:
        bench, job, told = volunteer(me)
        for unit in range(40):
            order = ranked(job, unit)
            assert route(bench.node, job, unit, bench.now)[1] == tuple(order[: order.index(me)])
        for execute in only(ef.Execute, told):
            assert execute.proxies == route(bench.node, job, execute.unit, bench.now)[1]
            asked += 1
    assert asked


def test_without_the_publisher_all_members_are_asked_in_the_same_order() -> None:
    bench, job, _ = volunteer()
    bench.tell(ev.PeerDisconnected(PAULA))
    for unit in range(40):
        others = tuple(one for one in ranked(job, unit) if one != ALICE)
        assert route(bench.node, job, unit, bench.now) == ((), others)


def test_the_units_of_a_small_job_share_a_route_and_a_single_voter_needs_none() -> None:
    bench, job, _ = volunteer(ranked(volunteer()[1], 0)[-1], total_bytes=2**20)
    routes = {route(bench.node, job, unit, bench.now) for unit in range(40)}
    assert routes == {((), tuple(ranked(job, 0)[:-1]))}
    bench, job, _ = volunteer(quorum=1)
    assert {route(bench.node, job, unit, bench.now) for unit in range(40)} == {((), ())}


def test_an_earlier_claimant_is_a_holder_unless_it_is_excluded() -> None:
    bench, job, _ = volunteer()
    unit = next(unit for unit in range(40) if ranked(job, unit)[0] == ALICE)
    bench.hear(Poll(job.id)[BOB].says(ms.Claim((unit,))))
    assert route(bench.node, job, unit, bench.now) == ((BOB,), ())
    job.settlement.excluded[BOB] = True
    assert route(bench.node, job, unit, bench.now) == ((), ())


def test_the_keepers_of_a_pack_are_the_connected_peers_that_declare_this_one() -> None:
    bench, job, _ = volunteer()
    for one, pack in ((BOB, b"first"), (MALLORY, b"first"), (CAROL, b"second")):
        bench.hear(Poll(job.id)[one].says(ms.Keep((sha256(pack),))))
    assert bench.node.keepers(job.id, cid_of(b"first")) == [BOB]


def test_a_node_downloads_only_for_volunteers_and_more_for_those_that_vote() -> None:
    bench, job, _ = volunteer()
    allowance = bench.node.proxy_allowance
    job.settlement.answered[BOB] = {1: True, 2: True}
    job.settlement.excluded[CAROL] = True
    bench.tell(ev.PeerDisconnected(DAVE))
    found = [allowance(job.id, one) for one in (MALLORY, BOB, CAROL, DAVE)]
    assert found == [ALLOWANCE_FIRST, ALLOWANCE_FIRST + 4, 0, 0]
    for field, value in (("custody_bytes", 0), ("hindered", "the disk is full")):
        before = getattr(bench.node, field)
        setattr(bench.node, field, value)
        assert allowance(job.id, BOB) == 0
        setattr(bench.node, field, before)
    bench.tell(ev.PeerDisconnected(PAULA))
    assert allowance(job.id, BOB) == 0


def test_the_aggregator_stays_with_the_publisher_and_the_next_joins_if_the_shard_starves() -> None:
    order = shards.reporters(manifest().salt, 0, MEMBERS)
    for place, total_bytes, expected in (
        (0, 2**30, [True, True]),
        (1, 2**30, [False, True]),
        (0, 2**20, [False, False]),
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
