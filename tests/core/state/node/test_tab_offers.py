"""A gateway's offer of tabs, and how a publisher elsewhere counts them and the gateway."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.metering import MeterConfig
from p2pfleet.core.rules.hosts import Host
from p2pfleet.core.state.node.survey import OFFER_LIFE_MS, JobNeeds, offers_needed
from p2pfleet.core.state.node.tab_offer import DECLINED
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.ports.sandbox import Execution
from p2pfleet.publishing.node.submit.estimate.forecast import NetworkCapacity, estimate, with_offers
from p2pfleet.publishing.node.submit.no_volunteer_timeout import NoVolunteerTimeout
from tests.core.bench import only
from tests.core.samples import ALICE, BOB, PAULA, manifest, record, seal, unseal
from tests.support.core.gateway import handed, serving
from tests.support.core.offers import causes, offer, publisher, view
from tests.support.core.project import FIRST

MIB = 2**20
HOST = ALICE


def described(bench, *hosts):
    entries = tuple(Host(one, "https://birds.example.org").entry for one in hosts)
    project = replace(FIRST.description, publishers=(PAULA,), addresses=entries)
    bench.node.consent.description = replace(FIRST, description=project)


def laptop(host_connected=True):
    """A publisher with one job, which its project's host has joined."""
    bench, job = publisher({})
    described(bench, HOST)
    if host_connected:
        told = unseal(seal(replace(record(HOST, roles=("bootstrap",)).record, slots=0)))
        bench.tell(ev.PeerConnected(HOST))
        bench.tell(ev.HelloReceived(HOST, told))
        bench.node.jobs[job].participants.join(HOST)
    return bench, job


def offered(bench, tabs=2, memory_mb=1024, skipped=()):
    bench.tell(ev.TabsOfferReceived(HOST, ms.TabsOffer(tabs, memory_mb * MIB, 500 * MIB, skipped)))


def answers(bench, asker=PAULA):
    sent = only(ef.Send, bench.tell(ev.OfferRequested(asker)))
    return [one.message for one in sent if isinstance(one.message, ms.TabsOffer)]


def test_a_gateway_offers_its_tabs_and_names_only_the_askers_skipped_jobs():
    bench, job = serving(tabs=2, limits=lambda n: {"download_bytes": 1000 * (1 + n)})
    assert answers(bench) == [ms.TabsOffer(2, 2**30, 2000, ())]
    bench.tell(ev.TabsAdmitted(job, "its model was refused: \x1b" + "x" * 300))
    (made,) = answers(bench)
    assert decode(encode(made), ms.TabsOffer, 2**16) == made
    assert [(one.job, one.reason[:21]) for one in made.skipped] == [(job, "its model was refused")]
    assert answers(bench, BOB)[0].skipped == ()
    bench.tell(ev.JobUnavailable(job, "a local reason", final=True))
    assert answers(bench)[0].skipped == (ms.Skipped(job, DECLINED),)


def test_a_job_is_skipped_if_it_fits_no_single_tab():
    small = [{"memory_bytes": 1}, {"download_bytes": 1}]
    bench, _ = serving(tabs=2, limits=small.__getitem__)
    assert (len(answers(bench)[0].skipped), handed(bench)) == (1, [])


def test_a_host_is_asked_and_is_nobody_without_tabs():
    bench, job = laptop()
    assert only(ef.Send, bench.tell(ev.OffersWanted())) == [ef.Send((HOST,), ms.OfferWanted())]
    offered(bench, tabs=0)
    waiting = view(bench, job)["waiting"]
    assert (waiting["connected"], waiting["able"], waiting["causes"]) == (0, 0, [])
    assert "Share the project's link" in waiting["advice"]


def test_the_advice_says_so_if_the_host_is_not_connected():
    waiting = view(*laptop(host_connected=False))["waiting"]
    assert "neither is the project's host" in waiting["summary"]
    assert "Check that the host runs" in waiting["advice"]


def test_tabs_count_as_able_until_their_offer_is_old():
    bench, job = laptop()
    offered(bench)
    found = view(bench, job)
    assert (causes(bench, job), found["waiting"]["able"]) == ({"tabs": 2}, 2)
    assert "2 browser tabs can compute the job" in found["reason"]
    bench.wait(OFFER_LIFE_MS + 1)
    assert causes(bench, job) == {}


def test_an_offer_of_tabs_is_renewed_while_the_job_runs(monkeypatch):
    monkeypatch.setattr("p2pfleet.core.state.node.survey.short_of_volunteers", lambda *_: False)
    bench, _ = laptop()
    offered(bench)
    assert not offers_needed(bench.node, bench.now)
    assert offers_needed(bench.node, bench.now + OFFER_LIFE_MS - 4_000)


@pytest.mark.parametrize("why", ["it is quantised", "needs 512 MiB of memory"])
def test_tabs_that_skip_a_job_are_named_with_the_reason(why):
    bench, job = laptop()
    told = {"memory_mb": 256} if "memory" in why else {"skipped": (ms.Skipped(job, why),)}
    offered(bench, **told)
    found = view(bench, job)
    assert (causes(bench, job), found["waiting"]["able"]) == ({"not_for_tabs": 2}, 0)
    assert why in found["reason"]
    assert why in found["not_for_tabs"]


def test_the_timeout_waits_for_tabs_that_suit_the_job_but_not_for_a_host(monkeypatch):
    bench, job = laptop()
    now = [0.0]
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    timeout = NoVolunteerTimeout(30)
    monkeypatch.setattr(timeout._sleep, "slept", lambda: False)

    def check_later():
        now[0] += 31
        timeout.check({**view(bench, job), "volunteers": 0}, "")

    offered(bench)
    check_later()
    offered(bench, tabs=0)
    with pytest.raises(P2pfleetError) as late:
        check_later()
    assert "Share the project's link" in late.value.advice


@pytest.mark.parametrize(("needs", "able"), [((), 2), (("generation",), 0)])
def test_an_estimate_names_the_tabs(needs, able):
    (bench, _), terms = laptop(), manifest()
    offered(bench)
    network = NetworkCapacity.of(bench.node, JobNeeds(terms, needs), MeterConfig(), bench.now)
    figures = estimate(terms, Execution(b"x", 10**5, 100), network)
    found = with_offers(figures, {"warnings": [], "notes": []}, terms, network)
    assert (found["volunteers"], found["seconds"] is not None) == (able, bool(able))
    assert ("2 browser tabs" if able else "generates text") in found["rests_on"]["seconds"]
    assert [("Linux" in text) for text in found["warnings"]] == ([] if able else [True])


def test_a_banned_volunteer_is_not_said_to_have_given_wrong_results():
    bench, job = publisher({BOB: offer()})
    bench.tell(ev.BansChanged((BOB,)))
    assert causes(bench, job) == {"banned": 1}
    assert "wrong" not in view(bench, job)["reason"]


def test_tabs_that_have_left_do_not_count_as_volunteers_of_an_open_job():
    bench, job = laptop()
    settlement, tabs = bench.node.jobs[job].settlement, [bytes([n]) * 32 for n in range(5)]
    nodes = view(bench, job)["volunteers"]
    settlement.gateways.update(dict.fromkeys(tabs, HOST))
    assert view(bench, job)["volunteers"] == nodes
    settlement.leases.claim(tabs[0], [0], bench.now, False)
    assert view(bench, job)["volunteers"] == nodes + 1
    offered(bench, tabs=2)
    assert view(bench, job)["volunteers"] == nodes + 2


def test_excluded_nodes_and_tabs_do_not_count_as_volunteers_of_an_open_job():
    bench, job = laptop()
    state, others = bench.node.jobs[job], view(bench, job)["volunteers"]
    honest, liar, earlier_liar, tab = (bytes([n]) * 32 for n in range(200, 204))
    for one in (honest, liar, earlier_liar):
        state.participants.join(one)
    state.settlement.gateways[tab] = HOST
    offered(bench, tabs=1)
    assert view(bench, job)["volunteers"] == others + 4
    state.settlement.excluded.update({liar: True, tab: True})
    state.participants.unserved[earlier_liar] = True
    assert view(bench, job)["volunteers"] == others + 1
