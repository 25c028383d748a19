"""Test a node's response to a change of its project's key. Vectors cover the rule itself."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Accept, Ignore, Malformed
from p2pfleet.core.inbound import message_event
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.network import MEMBER_PAGES
from p2pfleet.core.rules.closed import page_of
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, entries, only, working
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    DAVE,
    MALLORY,
    NETWORK,
    OWNER,
    PAULA,
    WALL_MS,
    description,
    peer,
    received,
    record,
    seal,
    unseal,
)
from tests.support.core import closed_network as closed
from tests.support.core.closed_network import acceptance
from tests.support.core.project import DESCRIBED, OWNED, meet

NEXT, RECOVERY = peer("the next key"), peer("the recovery key")
PARTING = description(NEXT, sequence=ms.SEQUENCE_MAX).sealed


def change(signer: PeerId, kind: Any, key: PeerId, *more: Any, network: Any = NETWORK) -> ms.Sealed:
    return seal(ms.KeyChange(network, signer, kind, key, WALL_MS, *more))


def succession(*changes: ms.Sealed, parting: Any = None, **how: Any) -> ms.Succession:
    owner = how.pop("owner", NEXT)
    return ms.Succession(changes, description(owner, owner=owner, **how).sealed, parting)


def told(source: PeerId, message: ms.Message) -> Any:
    return message_event(source, message, unseal)


def sent_to(effects: list[Any], other: PeerId) -> list[Any]:
    return [one.message for one in only(ef.Send, effects) if other in one.peers]


def requirement(owner: PeerId, sequence: int) -> ms.Sealed:
    return seal(ms.Requirement(NETWORK, owner, sequence, WALL_MS, "999"))


PLANNED = succession(change(OWNER, "replace", NEXT), parting=PARTING)
ADDED = change(OWNER, "appoint", RECOVERY)


def test_a_key_change_and_what_the_new_key_signs_are_passed_on() -> None:
    bench, plain = Bench(consent=DESCRIBED), replace(PLANNED, parting=None)
    meet(bench, BOB, CAROL)
    effects = bench.tell(told(BOB, PLANNED))
    assert [plain in sent_to(effects, one) for one in (BOB, CAROL)] == [False, True]
    effects += bench.tell(received(BOB, requirement(NEXT, 1)))
    assert ms.Deliver(requirement(NEXT, 1)) in sent_to(effects, CAROL)


def test_the_old_keys_requirement_ends_with_it_and_its_sender_is_not_blamed() -> None:
    bench, thiefs = Bench(consent=DESCRIBED), requirement(OWNER, ms.SEQUENCE_MAX)
    bench.tell(received(BOB, thiefs))
    assert bench.node.consent.stopped()
    bench.tell(told(BOB, PLANNED))
    (report,) = bench.tell(received(BOB, thiefs))
    assert (type(report.verdict), bench.node.consent.stopped()) == (Ignore, "")


@pytest.mark.parametrize("how", [{}, {"trusted": (PAULA,)}, {"choice": Choice(allow=(PAULA,))}])
def test_a_recovery_ends_the_work_for_a_stolen_key_even_if_it_was_allowed_by_name(how: Any) -> None:
    bench, _ = working(consent=replace(OWNED, description=description(PAULA), **how))
    stolen = succession(ADDED, change(OWNER, "replace", PAULA), owner=PAULA, sequence=2**53 - 1)
    bench.tell(told(BOB, stolen))
    held = tuple(sorted(bench.volunteer().held))
    recovered = succession(ADDED, change(RECOVERY, "recover", NEXT, 1, (PAULA,)))
    assert ms.Release(held) in entries(bench.tell(told(BOB, recovered)))
    assert (bench.node.consent.serves(PAULA), bench.node.consent.serves(NEXT)) == (False, True)


@pytest.mark.parametrize("part", ["changes", "description"])
def test_a_part_of_another_kind_is_malformed(part: str) -> None:
    other = record(BOB).sealed
    with pytest.raises(Malformed):
        told(BOB, replace(PLANNED, **{part: (other,) if part == "changes" else other}))


def test_members_of_a_closed_project_stay_until_the_new_key_has_signed_their_page() -> None:
    node, now, network = closed.closed_node(BOB, MALLORY), closed.NOW, closed.NETWORK
    node.consent = replace(OWNED)
    node.handle(ev.AcceptanceReceived(ALICE, acceptance(OWNER, CAROL, 0)), now)
    for other in (OWNER, BOB, CAROL):
        closed.meets(node, other)
    handed = succession(change(OWNER, "replace", NEXT, network=network), network=network)
    node.handle(told(BOB, handed), now)
    everyone = (OWNER, NEXT, BOB, CAROL, MALLORY)
    assert [one for one in everyone if node.roster.member(one)] == [NEXT, BOB, CAROL, MALLORY]
    assert set(node.membership.present()) == {BOB, CAROL}

    for number in range(MEMBER_PAGES):
        rows = [ms.MemberEntry(one, "", True) for one in sorted((ALICE, BOB))]
        kept = tuple(one for one in rows if page_of(one.peer) == number)
        page = unseal(seal(ms.Members(network, NEXT, number, 0, WALL_MS, kept)))
        effects = node.handle(ev.MembersReceived(BOB, page), now)
        assert ef.Report(BOB, Accept()) in effects
    assert [one for one in everyone if node.roster.member(one)] == [NEXT, BOB]
    (thiefs,) = closed.page((MALLORY, True), sequence=ms.SEQUENCE_MAX)
    late = ev.AcceptanceReceived(BOB, acceptance(BOB, DAVE, 0))
    for event in (ev.MembersReceived(BOB, thiefs), late):
        assert [type(one.verdict) for one in only(ef.Report, node.handle(event, now))] == [Ignore]
    assert not any(map(node.roster.member, (MALLORY, DAVE)))
