"""A ban and an unban in the middle of a simulated job."""

from __future__ import annotations

from p2pfleet.core import events as ev
from p2pfleet.core.state.publisher.settling import Settling
from p2pfleet.sim.cluster import Cluster
from p2pfleet.sim.run import simulate
from tests.sim.worlds import world

UNITS, BAN_MS, UNBAN_MS = 600, 15_000, 40_000


def test_the_others_redo_a_banned_volunteers_work_and_it_returns(monkeypatch) -> None:
    begin, settle, clusters, voted_at = Cluster.begin, Settling.settle, [], []

    def begin_with_bans(cluster: Cluster) -> None:
        begin(cluster)
        clusters.append(cluster)
        owner, banned = cluster.by_name["paula-0"], cluster.by_name["v-0"].peer
        cluster.kernel.at(BAN_MS, owner.tell, ev.BansChanged((banned,)))
        cluster.kernel.at(UNBAN_MS, owner.tell, ev.BansChanged(()))

    def note_voters(settling, settlement, numbers):
        (cluster,), numbers = clusters, list(numbers)
        if any(cluster.by_name["v-0"].peer in settlement.units[n].voters_for for n in numbers):
            voted_at.append(cluster.kernel.now)
        return settle(settling, settlement, numbers)

    monkeypatch.setattr(Cluster, "begin", begin_with_bans)
    monkeypatch.setattr(Settling, "settle", note_voters)
    jobs = [{"publisher": "paula-0", "units": UNITS}]
    outcome = simulate(world(jobs=jobs, expect={"within_ms": 600_000}), 1)
    assert (outcome.settled, list(outcome.violations)) == (UNITS, [])
    assert not [at for at in voted_at if BAN_MS < at < UNBAN_MS]
    assert voted_at[0] < BAN_MS < UNBAN_MS < voted_at[-1]
    assert outcome.audits < UNITS / 5
    assert outcome.executions < 2.5 * UNITS
