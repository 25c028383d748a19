"""A gateway's rules: which jobs and units its visitors get, and who may have their outputs."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Reject
from p2pfleet.core.model.ids import cid_from_sha256
from p2pfleet.core.model.job import Effort
from p2pfleet.core.state.job import hand_out, visitors
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, entries, only
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    GOOD,
    NETWORK,
    PAULA,
    SAMPLE,
    Poll,
    received,
    seal,
)
from tests.support.core.gateway import ROOMY, TABS, answer, handed, serving
from tests.support.core.project import meet


def test_a_visitors_claim_is_renewed_after_half_of_its_lease():
    bench, job = serving(units=1, lease_ms=12_000)
    hold = bench.node.jobs[job].visitors.workers[TABS[0]].held[0]
    assert ms.Claim((0,)) not in entries(bench.wait(hold.since + 5_900 - bench.now))
    assert ms.Claim((0,)) in entries(bench.wait(400))


def test_a_gateway_claims_under_its_visitors_keys_only():
    bench, _ = serving(tabs=2)
    frames = [one.body for one in only(ef.Sign, bench.effects) if isinstance(one.body, ms.Frame)]
    claiming = {f.author for f in frames if any(isinstance(e, ms.Claim) for e in f.entries)}
    assert claiming == set(TABS[:2])
    assert not only(ef.Execute, bench.effects)


@pytest.mark.parametrize(
    "how",
    [
        {"effort": Effort(budget=100)},
        {"limits": lambda _: {"memory_bytes": 2**28 - 1}},
        {"limits": lambda _: {"download_bytes": 999}},
    ],
    ids=["budget", "memory", "download"],
)
def test_a_tab_gets_no_unit_of_a_job_that_does_not_suit_it(how):
    assert handed(serving(**how)[0]) == []


def test_a_job_that_the_runtime_refuses_is_not_handed_out():
    bench, job = serving(tabs=1, limits=lambda _: {"memory_bytes": 1})
    bench.tell(ev.TabsAdmitted(job, "it is quantised"))
    bench.tell(ev.VisitorReady(TABS[1], **ROOMY))
    bench.wait(2_000)
    assert handed(bench) == []


@pytest.mark.parametrize(("address", "replicas"), [("11.0.0.{}", 1), ("11.0.{}.1", 2)])
def test_the_cap_for_a_subnet_applies_to_the_visitors_addresses(address, replicas):
    def limits(number):
        return {"address": f"/ip4/{address.format(number)}/tcp/1"}

    bench, _ = serving(tabs=3, cap=1, limits=limits, units=1)
    assert len(handed(bench)) == replicas


def test_no_further_visitor_starts_in_a_shard_that_has_too_many_authors(monkeypatch):
    bench, _ = serving(units=100)
    monkeypatch.setattr(hand_out, "AUTHORS_MAX", 1)
    bench.tell(ev.VisitorReady(TABS[1], **ROOMY))
    bench.wait(2_000)
    assert {tab for tab, _ in handed(bench)} == {TABS[0]}


def test_an_overdue_claim_is_released_and_no_fault_becomes_a_failure():
    bench, job = serving()
    (_, slow), (_, broken) = handed(bench)
    bench.tell(ev.FromVisitor(TABS[0], ev.UnitFaulted(job, broken, "unsuited", "out of memory")))
    bench.wait(visitors.FIRST_PATIENCE_MS)
    said = [one for one in entries(bench.effects) if not isinstance(one, ms.Claim)]
    assert said == [ms.Release((broken,)), ms.Release((slow,))]


@pytest.mark.parametrize("me", [ALICE, PAULA], ids=["volunteer", "publisher"])
def test_a_visitors_output_goes_only_to_a_peer_that_has_revealed(me):
    bench, job = serving(me, units=1, quorum=3)
    answer(bench, job, TABS[0], 0)
    output, bob = cid_from_sha256(GOOD), Poll(job)[BOB]
    commit = bob.commits({0: GOOD})
    bench.hear(commit)
    assert not bench.node.may_fetch(BOB, output)
    bench.hear(bob.reveals(commit))
    assert [one for one in (BOB, CAROL) if bench.node.may_fetch(one, output)] == [BOB]


@pytest.mark.parametrize(
    ("source", "change", "known"),
    [
        (BOB, {}, True),
        (CAROL, {}, False),
        (BOB, {"peer": BOB}, False),
        (BOB, {"network": bytes(32)}, False),
    ],
)
def test_only_its_gateway_can_introduce_a_visitor(source, change, known):
    bench = Bench()
    meet(bench, PAULA, BOB, CAROL)
    bench.tell(ev.ManifestReceived(PAULA, SAMPLE))
    statement = replace(ms.Visitor(NETWORK, SAMPLE.job, TABS[0], BOB), **change)
    told = bench.tell(received(source, seal(statement)))
    assert bench.settlement().gateways == ({TABS[0]: BOB} if known else {})
    assert [type(one.verdict) for one in only(ef.Report, told)] == [Reject] * (not known)
