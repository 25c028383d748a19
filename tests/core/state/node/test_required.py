"""Test the versions that a project's description requires, and the count of whom they stop."""

import pytest
from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.rules.required import REASON_BYTES, Required, release_of, required_in
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.handlers import places
from p2pfleet.core.state.node.tab_offer import tabs_offer
from p2pfleet.core.wire import messages as ms
from p2pfleet.node.project.owner.impact import impact
from p2pfleet.runtime.views.idle import idle_reason
from tests.core.bench import entries, only, working
from tests.core.samples import (
    ALICE,
    BOB,
    CAPABILITY,
    CAROL,
    OWNER,
    PAULA,
    description,
    received,
    record,
    seal,
    unseal,
)
from tests.support.core.gateway import ROOMY, TABS, handed, serving
from tests.support.core.hosts import HOST, SECOND, member
from tests.support.core.offers import causes, offer, view
from tests.support.core.places import meet, report, sent
from tests.support.core.project import NEWER, requiring


def greet(bench, peer, release, engine="1.32.0"):
    body = record(peer, capability=Capability("A", b"", engine)).record
    bench.tell(ev.PeerConnected(peer))
    signed = unseal(seal(replace(body, software=f"p2pfleet/{release}")))
    bench.tell(ev.HelloReceived(peer, signed))


def test_the_entries_are_those_of_the_chapter_and_hold_the_longest_values():
    assert NEWER.entries == ("/p2pfleet/require/0/0.6.1//QSBob2xl",)
    six = "9" * 6
    longest = Required(f"{six}.{six}.{six}.dev{six}", ".".join([six] * 4), "?" * REASON_BYTES)
    assert required_in(unseal(requiring(longest)).description.addresses[::-1]) == longest


@pytest.mark.parametrize("rest", ["", "/x/%%", "//_w==", "//G1sySg==", "///more"])
def test_a_malformed_field_leaves_the_others_in_force(rest):
    assert required_in((f"/p2pfleet/require/0/0.6.1{rest}",)) == Required("0.6.1")


def test_releases_are_ordered_by_number_and_stage():
    def stops(release):
        return bool(Required("0.9.0").unmet(release_of(f"p2pfleet/{release}"), ""))

    assert not any(map(stops, ["0.9.0", "0.10.0", "0.9.0+local", "0.9.1.dev0"]))
    assert all(map(stops, ["0.8.99", "0.9.0rc1", "unknown"]))


@pytest.mark.parametrize("trust", [{}, {"trusted": (PAULA,)}, {"native": (PAULA,)}])
def test_running_units_are_handed_back_and_only_a_newer_description_resumes_them(trust):
    bench, job = working(consent=Consent(CAPABILITY, owner=OWNER, release="0.6.0", **trust))
    held = tuple(sorted(bench.volunteer().held))
    told = bench.tell(received(BOB, requiring(NEWER)))
    assert ms.Release(held) in entries(told)
    assert ef.ShutJob(job.job, keep=True) in told
    assert not only(ef.OpenJob, bench.tell(received(BOB, requiring(Required(), 1))))
    assert "p2pfleet 0.6.1 or newer, and this node has 0.6.0" in idle_reason(bench.node)
    assert only(ef.OpenJob, bench.tell(received(BOB, requiring(Required(), 3))))


@pytest.mark.parametrize(("browser", "native"), [("1.31", "1.32"), ("1.32", "1.31")])
def test_the_engine_that_would_run_the_model_is_judged(browser, native):
    known = unseal(requiring(Required("", "1.32"), known=description(PAULA, BOB)))
    consent = Consent(
        Capability("B", b"", browser), description=known, native=(PAULA,), trusted_engine=native
    )
    assert (consent.serves(BOB), consent.serves(PAULA)) == (browser == "1.32", native == "1.32")
    assert (bool(consent.stopped()), consent.stopped(wholly=True)) == (True, "")


def test_outdated_tabs_get_no_unit_until_it_is_lifted():
    bench, _ = serving(limits=lambda _: {"memory_bytes": 1})
    bench.node.consent.owner, bench.node.consent.tab_engine = OWNER, "1.31.1"
    bench.tell(received(BOB, requiring(Required("", "1.32"))))
    bench.tell(ev.VisitorReady(TABS[1], **ROOMY))
    bench.wait(5_000)
    assert handed(bench) == []
    assert "tabs have 1.31.1" in tabs_offer(bench.node, PAULA, bench.now).skipped[0].reason
    bench.tell(received(BOB, requiring(Required(), 3)))
    bench.wait(5_000)
    assert handed(bench)


def test_the_owner_counts_each_machine_behind_two_hosts_once_and_volunteers_learn_nothing():
    owner, both = member(OWNER, HOST, SECOND), (ALICE, BOB, CAROL)
    meet(owner, HOST, SECOND)
    greet(owner, ALICE, "0.6.0")
    for me, other in ((HOST, SECOND), (SECOND, HOST)):
        host = member(me, HOST, SECOND)
        host.node.consent.tab_engine = "1.31.1"
        meet(host, other)
        for peer, release in zip((*both, OWNER), ("0.6.0", "0.5.0", "0.6.0", "0.6.1"), strict=True):
            greet(host, peer, release)
        host.tell(report(other, volunteers=(*both, OWNER)))
        told = sent(places.tell(host.node, (OWNER, ALICE)), ms.Places)
        assert told[ALICE].versions == ()
        owner.tell(ev.PlacesReceived(me, told[OWNER]))
    records = owner.node.membership.records
    records[HOST] = replace(records[HOST], software="p2pfleet/0.6.1")
    owner.tell(ev.TabsOfferReceived(HOST, ms.TabsOffer(7, 1, 1, ())))

    def counts(required):
        found = impact(owner.node, required, owner.now)
        return [{key: n for key, n in found[kind].items() if n} for kind in ("machines", "tabs")]

    assert counts(NEWER) == [{"stop": 3, "go_on": 1}, {"go_on": 7}]
    assert counts(Required("", "1.32")) == [{"go_on": 4}, {"stop": 7}]
    assert counts(Required("", "2")) == [{"stop": 4}, {"stop": 7}]


def test_a_waiting_job_names_the_requirement_also_for_volunteers_behind_a_host():
    bench = member(PAULA)
    meet(bench, HOST)
    bench.tell(received(HOST, requiring(NEWER, 9, bench.node.consent.description)))
    behind = replace(report(HOST).places, versions=(ms.VersionCount("0.6.0", "1.32.0", 40),))
    bench.tell(ev.PlacesReceived(HOST, behind))
    job = bench.publish()
    assert "requirement stops 40; p2pfleet 0.6.1" in view(bench, job)["waiting"]["summary"]
    for peer, release in ((ALICE, "0.6.0"), (BOB, "0.5.0"), (CAROL, "0.6.1")):
        greet(bench, peer, release)
        bench.tell(ev.OfferReceived(peer, offer(available=False)))
    assert causes(bench, job) == {"required": 2, "unavailable": 1}
