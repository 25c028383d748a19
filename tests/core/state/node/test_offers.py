"""Offers: what a volunteer tells, and how a publisher explains a job that waits."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.job import Limits
from p2pfleet.core.model.memory import ONE_COPY, stating_packed
from p2pfleet.core.model.needs import DEFAULT_ACCEPTS, accepted_needs
from p2pfleet.core.model.permission import LEAVING, PAUSED, Permission
from p2pfleet.core.rules.consent import unaccepted
from p2pfleet.core.rules.tabs import GPU_ACCEPTS
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.survey import OFFER_LIFE_MS, short_of_volunteers
from p2pfleet.core.wire import messages as ms
from p2pfleet.runtime.views.jobs import ended_view, job_view
from tests.core.bench import Bench, only
from tests.core.cluster import Cluster, sign
from tests.core.samples import (
    ALICE,
    BOB,
    CAPABILITY,
    CAROL,
    PAULA,
    manifest,
    peer,
    record,
)
from tests.support.core.offers import ASKED, MOST, causes, offer, publisher, view

WEAK = Capability("C", b"", "1.32.0")
DAVE = peer("dave")
HYBRID = ("contrib_ops", "generation", "state_ops", "states")
OLD_ENGINE = tuple(need for need in DEFAULT_ACCEPTS if need not in ("state_ops", "weights"))
GPU = accepted_needs(None, supported=GPU_ACCEPTS)


def answer(bench: Bench) -> Any:
    (send,) = only(ef.Send, bench.tell(ev.OfferRequested(PAULA)))
    assert send.peers == (PAULA,)
    return send.message


def volunteer(**consent: Any) -> Bench:
    bench = Bench(consent=Consent(**{"capability": CAPABILITY, "most": MOST, **consent}))
    bench.meet(PAULA)
    return bench


@pytest.mark.parametrize(
    ("more", "packed_mb", "needed_mb"),
    [((ONE_COPY,), 952, 0), ((ONE_COPY,), 951, 2049), ((), 952, 3000), ((ONE_COPY,), 1500, 3000)],
)
def test_packed_weights_count_once_only_where_they_are_held_once(more, packed_mb, needed_mb):
    limits = stating_packed(Limits(3000 << 20, 1000, 1000), packed_mb << 20)
    accepts, terms = (*DEFAULT_ACCEPTS, *more), msgspec.structs.replace(manifest(), limits=limits)
    why = Consent(CAPABILITY, MOST, accepts=accepts).to(terms)
    assert f"to {needed_mb} in node.toml" in why if needed_mb else not why
    found = causes(*publisher({DAVE: offer(accepts=accepts)}, memory_bytes=limits.memory_bytes))
    assert found == {"memory" if needed_mb else "willing": 1}


def test_a_volunteer_offers_its_limits_and_what_it_accepts() -> None:
    assert answer(volunteer()) == offer()
    assert answer(volunteer(accepts=accepted_needs(False))).accepts == (
        "batches",
        "drafts",
        "few_logits",
        "float_products",
        "full_optimization",
        "generation",
        "in_place",
        "long_rope",
        "many_tensors",
        "masks",
        "masks_2",
        "pictures",
        "prompt_batches",
        "sources",
        "states",
        "unfused",
        "unit_decoding",
        "weights",
    )


@pytest.mark.parametrize(
    ("accepts", "why"),
    [(accepted_needs(False), "contrib_ops = false"), (OLD_ENGINE, "ONNX Runtime")],
)
def test_a_volunteer_says_why_it_skips_a_hybrid_model(accepts: tuple[str, ...], why: str) -> None:
    assert why in unaccepted(HYBRID, accepts)
    assert not unaccepted(HYBRID, DEFAULT_ACCEPTS)


@pytest.mark.parametrize(
    "event",
    [
        ev.PermissionChanged(PAUSED),
        ev.PermissionChanged(LEAVING),
        ev.PermissionChanged(Permission("pause", False, reason="the battery is at 12 %")),
        ev.PermissionChanged(Permission("run", False, reason="the car leaves at 07:30")),
        ev.DiskChanged("the disk is full"),
        ev.StopRequested(),
        ev.PeerRefused(PAULA, 60_000),
        ev.ChoiceMade(Choice(deny=(PAULA,))),
        ev.ChoiceMade(Choice(strangers=False)),
    ],
)
def test_every_reason_for_not_working_gives_the_same_offer(event: ev.Event) -> None:
    bench = volunteer()
    bench.tell(event)
    assert answer(bench) == offer(available=False)


def test_a_weak_sandbox_is_available_to_trusted_publishers_only() -> None:
    assert not answer(volunteer(capability=WEAK)).available
    assert answer(volunteer(capability=WEAK, trusted=(PAULA,))).available


def test_offers_pass_only_between_peers_that_greeted_and_only_on_request() -> None:
    bench = volunteer()
    bench.tell(ev.PermissionChanged(PAUSED))
    assert only(ef.Send, bench.tell(ev.OfferRequested(BOB))) == []
    bench.wait(30_000)
    assert not any(isinstance(send.message, ms.Offer) for send in only(ef.Send, bench.effects))
    bench.tell(ev.OfferReceived(BOB, offer()))
    assert bench.node.membership.offers == {}


def test_the_reason_counts_volunteers_by_cause() -> None:
    offers = {
        ALICE: offer(),
        BOB: offer(memory_bytes=2**30),
        CAROL: offer(available=False),  # its limit would outlast its pause
        DAVE: offer(available=False, memory_bytes=2**33),
    }
    found = view(*publisher(offers, memory_bytes=2**32))
    assert found["reason"] == "4 connected: 3 allow at most 2,048 MiB, 1 is not available"
    assert (found["waiting"]["able"], found["waiting"]["needed"]) == (0, 2)
    assert "4,096 MiB of memory" in found["waiting"]["advice"]
    assert "--memory-mb 2048" in found["waiting"]["advice"]
    assert "firewall" not in found["waiting"]["advice"]


@pytest.mark.parametrize(
    ("made", "needs", "cause", "remedy"),
    [
        (offer(cpu_ms=30_000), (), "cpu", "--cpu-s 30"),
        (offer(output_bytes=2**25), (), "output", "--output-mb 32"),
        (offer(accepts=accepted_needs(False)), ("contrib_ops",), "contrib_ops", "= false"),
        (offer(), ("all_contrib_ops", "contrib_ops"), "all_contrib_ops", "= true"),
        (offer(accepts=()), ("many_tensors",), "version", "upgrade"),
        (offer(accepts=("batches",)), ("generation",), "browser", "on Linux"),
        (offer(accepts=accepted_needs(False)), HYBRID, "contrib_ops", "= false"),
        (offer(accepts=OLD_ENGINE), HYBRID, "runtime", "onnxruntime"),
        (offer(accepts=OLD_ENGINE), ("weights",), "runtime", "onnxruntime"),
        (offer(accepts=GPU), ("states",), "browser", "no model with states"),
        (offer(accepts=GPU), ("state_ops",), "browser", "no model with states"),
        (offer(accepts=GPU), ("generation", "in_place"), "willing", "--quorum"),
        (offer(), HYBRID, "willing", "--quorum"),
        (offer(), ("class 00ff", "generation"), "numeric_class", "--audit 0"),
        (None, (), "unknown", "not answered"),
        (offer(memory_bytes=ASKED.memory_bytes), ("contrib_ops",), "willing", "--quorum"),
    ],
)
def test_each_cause_has_a_remedy(
    made: Any, needs: tuple[str, ...], cause: str, remedy: str
) -> None:
    bench, job = publisher({BOB: made})
    bench.tell(ev.InputsKnown(job, (), needs=needs))
    assert causes(bench, job) == {cause: 1}
    assert remedy in view(bench, job)["waiting"]["advice"]


def test_private_jobs_weak_sandboxes_and_exclusions_are_causes() -> None:
    bench, job = publisher({ALICE: offer(), BOB: offer()})
    bench.tell(ev.PeerConnected(CAROL))
    bench.tell(ev.HelloReceived(CAROL, record(CAROL, capability=WEAK)))
    bench.tell(ev.InputsKnown(job, (), chosen=tuple(sorted((BOB, CAROL)))))
    bench.node.jobs[job].settlement.excluded[BOB] = True
    assert causes(bench, job) == {"sandbox": 1, "not_chosen": 1, "distrusted": 1}


def test_an_offer_expires_and_leaves_with_its_peer() -> None:
    bench, job = publisher({BOB: offer(available=False)})
    bench.wait(OFFER_LIFE_MS + 1)
    assert causes(bench, job) == {"unknown": 1}
    bench.tell(ev.PeerDisconnected(BOB))
    assert bench.node.membership.offers == {}
    assert view(bench, job)["reason"] == "no volunteer is connected"


def fleet() -> Cluster:
    cluster = Cluster(seed=3)
    cluster.add("paula", slots=0)
    for name in ("alice", "bob", "carol"):
        cluster.add(name)
    cluster.wait(1_000)
    return cluster


def test_a_job_says_who_is_paused_and_stops_waiting_when_they_resume() -> None:
    cluster = fleet()
    paula = cluster["paula"]
    node = paula.node
    assert node is not None
    for name in ("bob", "carol"):
        cluster[name].tell(ev.PermissionChanged(PAUSED))
    job = cluster.publish("paula", units=200)
    cluster.wait(1_000)
    paula.tell(ev.OffersWanted())
    cluster.wait(1_000)
    found = job_view(node, node.jobs[job], paula.clock.monotonic(cluster.now), {})
    assert found["reason"] == "3 connected: 1 takes part, 2 are not available; a unit needs 2"
    cluster["bob"].tell(ev.PermissionChanged(Permission()))
    cluster.wait(2_000)
    assert not short_of_volunteers(node, node.jobs[job], paula.clock.monotonic(cluster.now))


def test_false_offers_change_no_result() -> None:
    cluster = fleet()
    node = cluster["paula"].node
    assert node is not None
    job = cluster.publish("paula", units=6)
    for name in ("alice", "bob", "carol"):
        cluster["paula"].tell(
            ev.OfferReceived(peer(name), ms.Offer(Limits(2**20, 1, 1), (), False))
        )
    cluster.run(lambda: cluster.closed(job), 120_000)
    assert node.ended[job].counts == {"settled": 6}


def test_a_completed_job_is_done_on_every_node_and_counted_by_its_publisher() -> None:
    cluster = fleet()
    cluster["carol"].tell(ev.PermissionChanged(PAUSED))
    job = cluster.publish("paula", units=6)
    cluster.run(lambda: cluster.closed(job), 120_000)
    cluster.kill("paula")
    cluster.start("paula")
    views = {}
    for name in ("paula", "alice", "carol"):
        node = cluster[name].node
        assert node is not None
        views[name] = ended_view(node.ended[job])
    assert [(one["done"], one["open"]) for one in views.values()] == [(6, 0)] * 3
    assert [one["counted"] for one in views.values()] == [True, False, False]
    assert (views["paula"]["settled"], views["carol"]["settled"]) == (6, 0)


def test_progress_of_another_publishers_job_is_unknown() -> None:
    bench = volunteer()
    signed = sign(manifest())
    bench.tell(ev.ManifestReceived(PAULA, signed))
    assert view(bench, signed.job)["done"] is None
    assert view(*publisher({}))["done"] == 0


@pytest.mark.parametrize("final", [False, True])
def test_a_volunteer_that_has_joined_says_that_its_browser_skips_the_job(final) -> None:
    bench, (theirs, job) = volunteer(), publisher({ALICE: offer()})
    bench.tell(ev.ManifestReceived(PAULA, sign(theirs.node.jobs[job].manifest)))
    bench.tell(ev.JobOpened(job))
    assert isinstance(answer(bench), ms.Offer)
    why = "the GPU is too slow"
    bench.tell(ev.JobUnavailable(job, why, True) if final else ev.SlotsChanged(job, 0, why))
    told, _ = only(ef.Send, bench.tell(ev.OfferRequested(PAULA)))
    assert told.message == ms.TabsOffer(0, 0, 0, (ms.Skipped(job, ""),))

    theirs.node.jobs[job].participants.join(ALICE)
    theirs.tell(ev.TabsOfferReceived(ALICE, told.message))
    assert [one["cause"] for one in view(theirs, job)["waiting"]["causes"]] == ["skips"]
    theirs.wait(OFFER_LIFE_MS + 1)
    assert [one["cause"] for one in view(theirs, job)["waiting"]["causes"]] == ["working"]
