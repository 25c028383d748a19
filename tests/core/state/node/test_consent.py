"""Test consent to work by sandbox grade, the owner's trust and the network's requirements."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import ACCEPT, Ignore, Reject
from p2pfleet.core.model.capability import Capability, Grade
from p2pfleet.core.model.choice import Choice, Said
from p2pfleet.core.model.ids import NetworkId, PeerId, peer_text
from p2pfleet.core.rules.consent import judge_requirement, unwanted, version_at_least
from p2pfleet.core.state.job.anti_entropy import SUMMARY_MS
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.state.node.open_queue import AT_ONCE
from p2pfleet.core.state.node.state import JOBS_SUMMARY_MS
from p2pfleet.core.wire import messages as ms
from p2pfleet.runtime.views.idle import idle_reason
from tests.core.bench import (
    Bench,
    commits,
    entries,
    execute,
    executed_units,
    only,
    reveals,
    working,
)
from tests.core.cluster import Cluster, sign
from tests.core.samples import (
    ALICE,
    BOB,
    CAPABILITY,
    CAROL,
    GOOD,
    MALLORY,
    NETWORK,
    OUTPUT_BYTES,
    OWNER,
    PAULA,
    SAMPLE,
    Poll,
    peer,
    received,
    record,
    requirement,
)

OWNED = Consent(CAPABILITY, owner=OWNER)


def graded(grade: Grade, trusted: tuple[PeerId, ...] = ()) -> Consent:
    return Consent(msgspec.structs.replace(CAPABILITY, grade=grade), trusted=trusted)


def delivered(effects: list[Any]) -> list[tuple[PeerId, ...]]:
    """To whom requirements were sent, once for each message."""
    return [
        effect.peers
        for effect in only(ef.Send, effects)
        if isinstance(effect.message, ms.Deliver) and effect.message.sealed.signer == OWNER
    ]


# ---- the rules -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("grade", "have", "minimum", "trusted", "word"),
    [
        ("A", "1.32.0", None, False, ""),
        ("B", "1.32.0", None, False, ""),
        ("C", "1.32.0", None, False, "too weak"),
        ("C", "1.32.0", None, True, ""),
        ("none", "1.32.0", None, False, "does not work"),
        ("none", "1.32.0", None, True, "does not work"),
        ("A", "1.32.0", "1.32.0", False, ""),
        ("A", "1.32.0", "1.32.1", False, "onnxruntime 1.32.1 or newer, and this node has 1.32.0"),
        ("A", "", "1.0", False, "this node has an unknown"),
        ("A", "1.32.0", "99", True, "onnxruntime 99"),
        ("C", "1.32.0", "99", True, "onnxruntime 99"),
        ("C", "1.32.0", "99", False, "too weak"),
    ],
)
def test_work_is_refused_by_version_and_unless_its_publisher_is_trusted_by_grade(
    grade: Grade, have: str, minimum: str | None, trusted: bool, word: str
) -> None:
    asked = None if minimum is None else requirement(minimum)
    consent = Consent(Capability(grade, b"", have), trusted=(PAULA,) * trusted, requirement=asked)
    reason = consent.unsafe(PAULA)
    assert word in reason
    assert bool(reason) == bool(word)


@pytest.mark.parametrize(
    ("version", "minimum", "fits"),
    [
        ("1.32.0", "1.32.0", True),
        ("1.32", "1.32.0", True),
        ("1.32.0", "1.32", True),
        ("1.32.0", "1", True),
        ("1.9.0", "1.10.0", False),
        ("1.10.0", "1.9.0", True),
        ("2.0", "1.99.99.99", True),
        ("1.32.0.1", "1.32.0", True),
        ("1.32.0", "1.32.0.1", False),
        ("1.32.0.0.9", "1.32.0", True),
        ("1.32.0rc1", "1.32.0", True),
        ("1.32.0.dev20250101", "1.32.0", True),
        ("1.32.0+cpu", "1.32.0", True),
        ("1.32rc1", "1.32.0", True),
        ("1.20250101", "1.999999", True),
        ("v1.32.0", "0", False),
        ("", "0", False),
        ("0", "0", True),
        ("١.32.0", "0", False),
    ],
)
def test_versions_are_compared_by_their_first_four_numbers(
    version: str, minimum: str, fits: bool
) -> None:
    assert version_at_least(version, minimum) == fits


def test_a_requirement_counts_if_it_is_the_owners_of_this_network_and_newer() -> None:
    asked = requirement("1.32.0", sequence=5).requirement
    for known in (None, 0, 4):
        assert judge_requirement(asked, NETWORK, OWNER, known) == ACCEPT
    for known in (5, 6, 2**53 - 1):
        assert isinstance(judge_requirement(asked, NETWORK, OWNER, known), Ignore)
    for verdict in (
        judge_requirement(asked, NetworkId(bytes(32)), OWNER, None),
        judge_requirement(asked, NETWORK, MALLORY, None),
        judge_requirement(asked, NETWORK, None, None),
        judge_requirement(asked, NETWORK, MALLORY, 9),
    ):
        assert isinstance(verdict, Reject)


# ---- the owner's choice ----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("choice", "subject", "trusted", "word"),
    [
        (Choice(), "other", False, ""),
        (Choice(deny=(PAULA,)), "medicine", False, "denied"),
        (Choice(deny=(PAULA,)), "medicine", True, "denied"),
        (Choice(deny=(BOB,)), "medicine", False, ""),
        (Choice(strangers=False), "medicine", False, "allow list"),
        (Choice(strangers=False), "medicine", True, ""),
        (Choice(strangers=False, allow=(PAULA,)), "medicine", False, ""),
        (Choice(subjects=("medicine", "climate")), "climate", False, ""),
        (Choice(subjects=("medicine", "climate")), "other", False, "medicine, climate, not"),
        (Choice(not_subjects=("climate",)), "climate", False, "not run jobs about climate"),
        (Choice(not_subjects=("climate",)), "other", False, ""),
        (Choice(not_subjects=("climate",), allow=(PAULA,)), "climate", False, ""),
    ],
)
def test_the_owner_chooses_publishers_and_subjects(
    choice: Choice, subject: str, trusted: bool, word: str
) -> None:
    reason = unwanted(choice, PAULA, subject, trusted)
    assert word in reason
    assert bool(reason) == bool(word)


def test_what_was_said_goes_before_the_configuration_peer_by_peer() -> None:
    configured = Choice(
        allow=(ALICE,), deny=(BOB,), subjects=("medicine",), shares=((ALICE, 2), (BOB, 3))
    )
    assert Said().over(configured) == msgspec.structs.replace(
        configured, shares=tuple(sorted(configured.shares))
    )
    said = Said({peer_text(BOB): True, peer_text(CAROL): False}, {peer_text(BOB): 5}, subjects=())
    now = said.over(configured)
    assert (now.allow, now.deny) == (tuple(sorted((ALICE, BOB))), (CAROL,))
    assert now.weights == {ALICE: 2, BOB: 5}
    assert (now.strangers, now.subjects) == (True, ())


def test_claims_for_a_publisher_who_is_denied_are_given_back_at_once_and_nothing_lapses() -> None:
    bench, job = working(units=8)
    execute(bench, job, 0)
    bench.wait(60)
    held = tuple(sorted(bench.volunteer().held))
    assert held
    told = bench.tell(ev.ChoiceMade(Choice(deny=(PAULA,))))
    assert ms.Release(held) in entries(told)
    assert reveals(told) == [(0, 0, GOOD)], "what was committed to is said"
    assert only(ef.ShutJob, told) == [ef.ShutJob(job.job, keep=True)]
    leases = bench.settlement().leases
    assert not leases.holding.get(ALICE)
    assert "denied" in idle_reason(bench.node)
    late = bench.wait(120_000)
    assert entries(late) == []
    assert executed_units(late) == []
    told = bench.tell(ev.ChoiceMade(Choice()))
    assert [effect.job for effect in only(ef.OpenJob, told)] == [job.job]


def test_tabs_that_come_and_go_change_the_claims_and_hand_nothing_back() -> None:
    bench, job = working(units=64)
    held = set(bench.volunteer().held)
    told = bench.tell(ev.SlotsChanged(job.job, 0))
    assert (entries(told), set(bench.volunteer().held)) == ([], held)
    for unit in held:
        bench.tell(ev.UnitUnavailable(job.job, unit, "no tab can run it"))
    bench.wait(5_000)
    assert not bench.volunteer().held
    bench.tell(ev.SlotsChanged(job.job, 4))
    assert len(bench.volunteer().held) > len(held)


def test_new_limits_hand_running_units_back_and_a_new_share_does_not() -> None:
    bench, job = working(units=8)
    node, held = bench.node, tuple(sorted(bench.volunteer().held))
    most = node.consent.most
    assert bench.tell(ev.LimitsChanged(node.slots, most, 0, 0.25)) == []
    assert node.quotas.of(job.job, node.jobs, {}, 0, 0) == 0.25

    told = bench.tell(ev.LimitsChanged(node.slots + 3, most, 4096, 0.25))
    assert ms.Release(held) in entries(told)
    order = [type(one) for one in told if isinstance(one, ef.ShutJob | ef.OpenJob)]
    assert order == [ef.ShutJob, ef.OpenJob]
    bench.wait(10)
    assert node.membership.own.record.slots == node.slots

    small = msgspec.structs.replace(most, memory_bytes=job.manifest.limits.memory_bytes - 1)
    told = bench.tell(ev.LimitsChanged(1, small, 64, 1.0))
    assert only(ef.OpenJob, told) == []
    assert "memory" in idle_reason(node)


def test_a_job_that_is_left_while_it_is_opened_keeps_no_other_of_its_publisher_waiting() -> None:
    bench = Bench()
    bench.meet(PAULA)
    for _ in range(2 * AT_ONCE):
        told = bench.tell(ev.ManifestReceived(PAULA, SAMPLE)) + bench.wait(100)
        told += bench.tell(ev.ChoiceMade(Choice()))
        assert [effect.job for effect in only(ef.OpenJob, told)] == [SAMPLE.job]
        bench.tell(ev.ChoiceMade(Choice(deny=(PAULA,))))


# ---- grades ----------------------------------------------------------------------------------


def test_a_node_of_grade_c_leaves_strangers_work_to_others_and_says_why() -> None:
    bench = Bench(consent=graded("C"))
    bench.meet(PAULA, BOB)
    told = bench.tell(ev.ManifestReceived(PAULA, SAMPLE))
    told += bench.wait(60_000)
    assert only(ef.OpenJob, told) == []
    assert entries(told) == []
    assert "too weak" in bench.node.jobs[SAMPLE.job].reason
    assert "too weak" in idle_reason(bench.node)


def test_a_node_of_grade_c_runs_the_work_of_a_publisher_whom_its_owner_trusts() -> None:
    bench, job = working(consent=graded("C", trusted=(PAULA,)))
    assert bench.node.jobs[job.job].reason == ""
    assert executed_units(bench.effects) != []
    assert idle_reason(bench.node) == ""


def test_a_node_of_grade_none_runs_nothing_not_even_for_those_it_trusts() -> None:
    bench = Bench(consent=graded("none", trusted=(PAULA,)))
    bench.meet(PAULA)
    told = bench.tell(ev.ManifestReceived(PAULA, SAMPLE)) + bench.wait(60_000)
    assert only(ef.OpenJob, told) == []
    assert "grade none" in bench.node.jobs[SAMPLE.job].reason


def test_a_node_tells_its_capability_and_counts_only_those_who_run_strangers_work() -> None:
    bench = Bench(consent=graded("B"))
    bodies = [effect.body for effect in only(ef.Sign, bench.effects)]
    assert [body.capability for body in bodies] == [bench.node.consent.capability]
    for who, grade in ((BOB, "A"), (CAROL, "B"), (MALLORY, "C"), (PAULA, "none")):
        told = record(who, capability=Capability(grade, b"", "1.32.0"))  # type: ignore[arg-type]
        bench.tell(ev.PeerConnected(who))
        bench.tell(ev.HelloReceived(who, told))
    assert bench.node.membership.volunteers() == tuple(sorted((BOB, CAROL)))


# ---- requirements ----------------------------------------------------------------------------


def test_a_requirement_above_the_own_version_ends_the_work_and_a_lower_one_brings_it_back() -> None:
    bench, job = working(consent=OWNED)
    held = tuple(sorted(bench.volunteer().held))
    assert held
    told = bench.tell(received(BOB, requirement("99.0", 1).sealed))
    shut = told.index(ef.ShutJob(job.job, keep=True))
    save = next(n for n, effect in enumerate(told) if isinstance(effect, ef.SaveRequirement))
    assert save < shut
    assert ms.Release(held) in entries(told)
    assert "onnxruntime 99.0" in bench.node.jobs[job.job].reason
    assert "onnxruntime 99.0" in idle_reason(bench.node)
    late = bench.tell(ev.UnitExecuted(job.job, held[0], GOOD, OUTPUT_BYTES, 100))
    late += bench.tell(ev.JobOpened(job.job)) + bench.wait(60_000)
    assert entries(late) == []
    assert executed_units(late) == []
    told = bench.tell(received(BOB, requirement("1.32", 2).sealed))
    assert [effect.job for effect in only(ef.OpenJob, told)] == [job.job]
    assert bench.node.jobs[job.job].reason == ""
    told = bench.tell(ev.JobOpened(job.job))
    assert set(executed_units(told)) & set(held)
    assert ms.Claim(tuple(sorted(executed_units(told)))) in entries(bench.wait(60))


def test_what_was_committed_to_is_said_before_a_job_is_left_and_not_run_again_afterwards() -> None:
    bench, job = working(consent=OWNED, units=2)
    execute(bench, job, 0)
    told = bench.tell(received(BOB, requirement("99.0", 1).sealed))
    assert commits(told) == [(0, 0)]
    assert reveals([*told, *bench.wait(60_000)]) == [], "nobody could join it any more"
    bench.tell(received(BOB, requirement("1.0", 2).sealed))
    told = bench.tell(ev.JobOpened(job.job))
    assert executed_units(told) == [1]
    assert reveals([*told, *bench.wait(60)]) == [(0, 0, GOOD)]


def test_what_can_be_revealed_is_revealed_before_a_job_is_left() -> None:
    bench, job = working(consent=OWNED, units=2)
    execute(bench, job, 0)
    bench.wait(60)
    told = bench.tell(received(BOB, requirement("99.0", 1).sealed))
    assert reveals(told) == [(0, 0, GOOD)]
    bench.tell(received(BOB, requirement("1.0", 2).sealed))
    told = [*bench.tell(ev.JobOpened(job.job)), *bench.wait(60_000)]
    assert executed_units(told) == [1]
    assert commits(told) == []
    assert reveals(told) == []


def test_an_answer_whose_commitment_was_being_made_when_a_job_was_left_waits_for_its_return() -> (
    None
):
    bench, job = working(consent=OWNED, units=2)
    bench.prompt = False
    (make,) = only(ef.MakeCommitments, execute(bench, job, 0))
    bench.tell(received(BOB, requirement("99.0", 1).sealed))
    assert entries(bench.tell(bench.committed(make)) + bench.wait(60_000)) == []
    bench.prompt = True
    bench.tell(received(BOB, requirement("1.0", 2).sealed))
    told = [*bench.tell(ev.JobOpened(job.job)), *bench.wait(60)]
    assert (executed_units(told), commits(told)) == ([1], [(0, 0)])


def test_a_job_that_comes_while_the_version_is_too_low_is_taken_on_later() -> None:
    bench = Bench(consent=OWNED)
    bench.meet(PAULA)
    bench.tell(received(PAULA, requirement("99.0", 1).sealed))
    told = bench.tell(ev.ManifestReceived(PAULA, SAMPLE)) + bench.wait(60_000)
    assert only(ef.OpenJob, told) == []
    told = bench.tell(received(PAULA, requirement("1.0", 2).sealed))
    assert [effect.job for effect in only(ef.OpenJob, told)] == [SAMPLE.job]


def test_a_requirement_binds_those_whom_the_owner_trusts_too() -> None:
    consent = msgspec.structs.replace(OWNED, trusted=(PAULA,))
    bench, _ = working(consent=consent)
    held = tuple(sorted(bench.volunteer().held))
    told = bench.tell(received(BOB, requirement("99.0").sealed))
    assert len(only(ef.ShutJob, told)) == 1
    assert ms.Release(held) in entries(told)


def test_a_requirement_does_not_concern_a_publishers_own_job() -> None:
    bench = Bench(PAULA, slots=0, consent=OWNED)
    bench.meet(ALICE, BOB)
    job = bench.publish(units=1)
    assert only(ef.ShutJob, bench.tell(received(ALICE, requirement("99.0").sealed))) == []
    told = bench.hear(*Poll(job).closed({who: {0: GOOD} for who in (ALICE, BOB)}))
    assert len(only(ef.Fetch, told)) == 1


def test_a_requirement_is_saved_and_handed_on_once_but_not_to_where_it_came_from() -> None:
    bench = Bench(consent=OWNED)
    bench.meet(BOB, CAROL, PAULA)
    bench.tell(ev.PeerConnected(MALLORY))  # said no hello
    asked = requirement("1.0", 7).sealed
    told = bench.tell(received(BOB, asked))
    assert told == [
        ef.SaveRequirement(asked),
        ef.Report(BOB, ACCEPT),
        ef.Send(tuple(sorted((CAROL, PAULA))), ms.Deliver(asked)),
    ]
    for sequence in (7, 6):
        (report,) = bench.tell(received(CAROL, requirement("2.0", sequence).sealed))
        assert (report.peer, type(report.verdict)) == (CAROL, Ignore)
    assert bench.node.consent.requirement == requirement("1.0", 7)


@pytest.mark.parametrize("owner", [OWNER, None])
def test_a_requirement_of_somebody_else_is_held_against_who_brings_it(owner: PeerId | None) -> None:
    bench = Bench(consent=Consent(CAPABILITY, owner=owner))
    bench.meet(BOB)
    elsewhere = NetworkId(bytes(32))
    for wrong in (
        requirement("99.0", owner=MALLORY),
        requirement("99.0", owner=OWNER, network=elsewhere),
    ):
        (report,) = bench.tell(received(BOB, wrong.sealed))
        assert (report.peer, type(report.verdict)) == (BOB, Reject)
    assert bench.node.consent.requirement is None
    assert idle_reason(bench.node) == "there is no job on the network"


def test_a_newcomer_is_told_after_its_hello_and_before_it_hears_of_jobs() -> None:
    bench = Bench(consent=OWNED)
    bench.tell(received(bench.node.me, requirement("1.0").sealed))
    assert delivered(bench.tell(ev.PeerConnected(BOB))) == []
    told = bench.tell(ev.HelloReceived(BOB, record(BOB)))
    kinds = [type(effect.message) for effect in only(ef.Send, told)]
    assert kinds == [ms.Deliver, ms.JobsSummary]
    assert delivered(told) == [(BOB,)]
    assert delivered(bench.tell(ev.HelloReceived(BOB, record(BOB)))) == [], "only the first time"


def test_a_requirement_that_was_lost_on_the_way_is_told_again_in_turn() -> None:
    bench = Bench(consent=OWNED)
    bench.meet(BOB, CAROL)
    bench.tell(received(bench.node.me, requirement("1.0").sealed))
    told = bench.wait(2 * JOBS_SUMMARY_MS)
    assert sorted(delivered(told)) == sorted([(BOB,), (CAROL,)])


def test_a_requirement_from_the_store_applies_before_the_first_job() -> None:
    asked = requirement("99.0", 3)
    restored: list[Any] = [
        ev.RequirementReceived(ALICE, asked),
        ev.RequirementReceived(ALICE, requirement("1.0", 2)),  # the network file is older
        ev.JobRestored(SAMPLE, False, "active", None, (), ()),
    ]
    bench = Bench(restore=restored, consent=OWNED)
    bench.meet(PAULA)
    assert bench.node.consent.requirement == asked
    assert only(ef.OpenJob, [*bench.effects, *bench.wait(60_000)]) == []
    assert only(ef.Report, bench.effects) == []


def test_a_stopping_node_takes_nothing_on_for_a_lower_requirement() -> None:
    bench, _ = working(consent=OWNED)
    bench.tell(received(BOB, requirement("99.0", 1).sealed))
    bench.tell(ev.StopRequested())
    told = bench.tell(received(BOB, requirement("1.0", 2).sealed)) + bench.wait(SUMMARY_MS)
    assert only(ef.OpenJob, told) == []


def test_a_node_with_a_requirement_can_be_written_down_and_read_back() -> None:
    bench, _ = working(consent=OWNED)
    bench.tell(received(BOB, requirement("99.0").sealed))
    data = msgspec.msgpack.encode(bench.node)
    assert msgspec.msgpack.decode(data, type=Node) == bench.node


# ---- many nodes ------------------------------------------------------------------------------


def requirements(cluster: Cluster) -> list[ms.Requirement | None]:
    found = [machine.node.consent.requirement for machine in cluster.machines.values()]  # type: ignore[union-attr]
    return [None if one is None else one.requirement for one in found]


@pytest.mark.parametrize("seed", range(4))
def test_a_requirement_reaches_everybody_over_lossy_wires_and_stops_and_resumes_a_job(
    seed: int,
) -> None:
    cluster = Cluster(seed, loss=0.3, doubled=0.2, snapshots=seed == 0)
    for name in ("alice", "bob", "carol", "dave"):
        cluster.add(name)
    cluster.add("paula", slots=0)
    # Alice knows Bob, Bob knows Carol: it has to be handed on.
    chain = ["alice", "bob", "carol", "dave"]
    cluster.partition(
        lambda one, other: (
            {one, other} <= {*chain} and abs(chain.index(one) - chain.index(other)) != 1
        )
    )
    cluster.kill("dave")
    job = cluster.publish("paula", units=40)
    cluster.run(lambda: len(cluster["bob"].executed) > 2)
    asked = sign(requirement("99.0", 1).requirement)
    cluster.happen(cluster["alice"], ev.RequirementReceived(peer("alice"), asked))
    cluster.run(
        lambda: all(
            machine.disk.requirement == asked.sealed
            for machine in cluster.machines.values()
            if machine.node is not None
        ),
        limit_ms=120_000,
    )
    cluster.wait(1_000)
    done = {name: len(cluster[name].executed) for name in chain}
    cluster.kill("carol")
    cluster.start("carol")  # what it heard is on its disk
    cluster.start("dave")  # and Dave hears of it when he comes
    cluster.run(lambda: requirements(cluster) == [asked.requirement] * 5, limit_ms=120_000)
    cluster.wait(60_000)
    assert {name: len(cluster[name].executed) for name in chain[:3]} == {
        name: done[name] for name in chain[:3]
    }
    lower = sign(requirement("1.0", 2).requirement)
    cluster.happen(cluster["dave"], ev.RequirementReceived(peer("dave"), lower))
    cluster.run(lambda: cluster.closed(job))
    assert cluster["paula"].node is not None
    assert cluster["paula"].node.ended[job].counts == {"settled": 40}


def test_a_job_is_left_to_those_with_a_new_enough_version() -> None:
    cluster = Cluster(1)
    for name in ("alice", "bob", "carol"):
        cluster.add(name)
    old = cluster["carol"]
    old.capability = Capability("A", b"", "1.20.0")
    cluster.kill("carol")
    cluster.start("carol")
    cluster.add("paula", slots=0)
    asked = sign(requirement("1.30").requirement)
    cluster.happen(cluster["alice"], ev.RequirementReceived(peer("alice"), asked))
    cluster.wait(5_000)
    job = cluster.publish("paula", units=10)
    cluster.run(lambda: cluster.closed(job))
    assert old.executed == []
    assert len(cluster["alice"].executed) + len(cluster["bob"].executed) == 20


@pytest.mark.parametrize("seed", range(3))
def test_a_job_completes_on_others_when_a_volunteer_denies_its_publisher(seed: int) -> None:
    cluster = Cluster(seed)
    for name in ("alice", "bob", "carol"):
        cluster.add(name)
    cluster.add("paula", slots=0)
    job = cluster.publish("paula", units=40)
    cluster.run(lambda: len(cluster["carol"].executed) > 2)
    cluster.happen(cluster["carol"], ev.ChoiceMade(Choice(deny=(peer("paula"),))))
    done = len(cluster["carol"].executed)
    cluster.run(lambda: cluster.closed(job))
    publisher = cluster["paula"].node
    assert publisher is not None
    assert publisher.ended[job].counts == {"settled": 40}
    assert len(cluster["carol"].executed) == done < 40
    assert publisher.reputations.record(peer("carol")).contradicted == 0
