"""The spread of a project's description, its publishers, and volunteers' names."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Ignore, Reject
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.ids import NetworkId, PeerId
from p2pfleet.core.state.node.handlers.project import TELLINGS
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, entries, only, working
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    MALLORY,
    OWNER,
    PAULA,
    description,
    received,
)
from tests.support.core.project import DESCRIBED, FIRST, OWNED, meet


def described(effects: list[Any]) -> list[PeerId]:
    sends = [one for one in only(ef.Send, effects) if isinstance(one.message, ms.Deliver)]
    return sorted(peer for one in sends if one.message.sealed.signer == OWNER for peer in one.peers)


def named(effects: list[Any]) -> dict[PeerId, str]:
    sends = [one for one in only(ef.Send, effects) if isinstance(one.message, ms.Named)]
    return {peer: one.message.name for one in sends for peer in one.peers}


def test_a_newer_description_is_kept_and_forwarded_to_the_other_peers() -> None:
    bench = Bench(consent=DESCRIBED)
    assert described(meet(bench, BOB, CAROL)) == sorted([BOB, CAROL])
    newer = description(PAULA, sequence=6)
    told = bench.tell(received(BOB, newer.sealed))
    assert only(ef.KeepDescription, told) == [ef.KeepDescription(newer.sealed)]
    assert described(told) == [CAROL]
    # It is repeated in case of a loss, but not for ever.
    assert described(bench.wait(600_000)) == [CAROL] * (TELLINGS - 1)


@pytest.mark.parametrize(
    ("other", "verdict"),
    [
        (description(MALLORY, sequence=4), Ignore),
        (description(MALLORY, sequence=5), Ignore),
        (description(MALLORY, sequence=6, owner=MALLORY), Reject),
        (description(MALLORY, sequence=6, network=NetworkId(bytes(32))), Reject),
    ],
)
def test_an_older_or_foreign_description_changes_nothing(other: Any, verdict: type) -> None:
    bench = Bench(consent=DESCRIBED)
    meet(bench, BOB, CAROL)
    (report,) = bench.tell(received(BOB, other.sealed))
    assert isinstance(report.verdict, verdict)
    assert bench.node.consent.description == FIRST


def test_work_for_a_publisher_ends_when_it_is_dropped_and_resumes_when_it_is_listed() -> None:
    bench, job = working(consent=DESCRIBED)
    held = tuple(sorted(bench.volunteer().held))
    assert ms.Release(held) in entries(
        bench.tell(received(BOB, description(BOB, sequence=6).sealed))
    )
    assert "publishers" in bench.node.jobs[job.job].reason
    assert not bench.node.consent.serves(PAULA)
    told = bench.tell(received(BOB, description(BOB, PAULA, sequence=7).sealed))
    assert [effect.job for effect in only(ef.OpenJob, told)] == [job.job]


@pytest.mark.parametrize("how", [{"trusted": (PAULA,)}, {"choice": Choice(allow=(PAULA,))}])
def test_the_machines_owner_can_allow_a_publisher_that_is_not_listed(how: Any) -> None:
    bench, _ = working(consent=msgspec.structs.replace(OWNED, description=description(BOB), **how))
    assert bench.volunteer().held


def test_a_name_goes_to_the_owner_and_the_publishers_only() -> None:
    bench = Bench(consent=DESCRIBED, restore=[ev.NameChosen("Ann")])
    both = {PAULA: "Ann", OWNER: "Ann"}
    assert named(meet(bench, BOB, PAULA, OWNER)) == named(bench.wait(60_000)) == both
    told = bench.tell(received(OWNER, description(BOB, sequence=6).sealed))
    assert named(told) == {PAULA: "", BOB: "Ann", OWNER: "Ann"}
    assert named(bench.tell(ev.NameChosen(""))) == {BOB: "", OWNER: ""}


def test_a_withdrawal_reaches_a_reader_that_was_offline_and_no_name_leaves_without_a_project() -> (
    None
):
    assert named(meet(Bench(consent=DESCRIBED), PAULA)) == {PAULA: ""}
    assert named(meet(Bench(consent=OWNED, restore=[ev.NameChosen("Ann")]), OWNER)) == {}


@pytest.mark.parametrize(("me", "kept"), [(PAULA, True), (OWNER, True), (ALICE, False)])
def test_only_the_owner_and_the_publishers_keep_names(me: PeerId, kept: bool) -> None:
    bench = Bench(me, consent=DESCRIBED)
    meet(bench, BOB)
    assert bench.tell(ev.NameReceived(BOB, "Bob")) == [ef.KeepName(BOB, "Bob")] * kept
    assert bench.tell(ev.NameReceived(CAROL, "not connected")) == []
