"""A member names the cause of a refusal, and only the owner's signature proves a removal."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from p2pfleet.config.addresses import check_bootstrap
from p2pfleet.core import events as ev
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Acceptance, Deliver, MemberEntry
from p2pfleet.node.notices import Notices
from p2pfleet.runtime.crypto import membership
from p2pfleet.runtime.crypto.roster_gate import RosterGate
from p2pfleet.runtime.crypto.signing import Signer, open_sealed
from tests.core.samples import CONSENT, WALL_MS

OWNER, GUEST, OTHER = (Signer(bytes([n]) * 32) for n in range(3))
KEY = Signer(membership.checked_seed(bytes([3]) * 32, None))
LAB = NetworkFile(NetworkParameters("lab", owner=OWNER.peer, puzzle_bits=0, closed=True))
HOUR_MS = 3_600_000


def invitation(**more):
    terms = {"name": "", "uses": 1, "life_ms": HOUR_MS, "now_ms": WALL_MS}
    return membership.write_invitation(LAB, OWNER, bytes([3]) * 32, **terms, **more)[1]


def admission(who):
    return membership.use_invitation(membership.read_invitation(invitation()), who.peer)


def gate_of(me, accepted=None, removed=None, hours=0):
    gate = RosterGate(SimpleNamespace(wall_ms=lambda: WALL_MS + hours * HOUR_MS))
    gate.node = Node.create(me.peer, LAB.id, 0, ("publisher",), CONSENT, LAB.terms, ())
    gate.node.handle(ev.Started(1, WALL_MS, "", ()), 0)
    if accepted:
        sealed = OWNER.seal(Acceptance(LAB.id, OWNER.peer, WALL_MS, admission(accepted)))
        gate.node.roster.take_acceptance(open_sealed(sealed), WALL_MS)
    if removed:
        file = membership.with_entries(LAB, OWNER, [MemberEntry(removed.peer, "", False)], WALL_MS)
        gate.node.roster.take_page(*membership.opened_pages(file))
    return gate


@pytest.mark.parametrize(
    ("state", "cause"),
    [
        ({"accepted": OTHER}, "spent"),
        ({"hours": 2}, "expired"),
        ({"hours": -1}, "early"),
        ({"removed": KEY}, "withdrawn"),
    ],
)
def test_a_newcomer_is_told_the_cause_and_nothing_of_the_list(state, cause):
    gate, proof = gate_of(OWNER, **state), encode(admission(GUEST))
    assert not gate.proves(GUEST.peer, proof)
    assert gate.refusal(GUEST.peer, proof) == (cause, ())
    for bad in (b"", b"noise", encode(admission(OTHER))):
        assert gate.refusal(GUEST.peer, bad) == ("unknown", ())


def test_a_full_list_is_named(monkeypatch):
    monkeypatch.setattr("p2pfleet.core.state.peers.roster.ACCEPTANCES_MAX", 0)
    assert gate_of(OWNER).refusal(GUEST.peer, encode(admission(GUEST))) == ("list-full", ())


@pytest.mark.parametrize(("key", "cause"), [(GUEST, "removed"), (KEY, "withdrawn")])
def test_only_the_owners_page_removes_a_member(key, cause):
    member, guest = gate_of(OWNER, GUEST, key), gate_of(GUEST, GUEST)

    def removed_by(*evidence):
        guest.refused_by(OWNER.peer, evidence)
        while guest.shown.statistics().current_buffer_used:
            guest.node.handle(guest.shown.receive_nowait(), 0)
        return guest.node.roster.removed(GUEST.peer)

    page = member.node.roster.removal(GUEST.peer)
    forged = OTHER.seal(replace(page.members, owner=OTHER.peer))
    unsigned = replace(page.sealed, signature=bytes(64))
    assert not removed_by(b"noise", encode(Deliver(forged)), encode(Deliver(unsigned)))
    said, evidence = member.refusal(GUEST.peer, guest.proof())
    assert (said, removed_by(*evidence)) == (cause, True)


def test_a_stored_removal_is_final_only_after_a_member_has_refused_the_node(tmp_path):
    heard = {}
    network = SimpleNamespace(refusals=lambda: heard)
    clock = SimpleNamespace(wall_ms=lambda: WALL_MS)
    notices = Notices(tmp_path, gate_of(GUEST, GUEST, GUEST).node, network, clock, None)
    assert (notices.refused(), "removed" in notices.outside()) == ("", True)
    heard[OWNER.peer] = "removed"
    assert "removed" in notices.refused()


@pytest.mark.parametrize("length", [23, 26, 52, 53, 200])
def test_an_invitation_names_pages_in_the_first_format(length):
    pages = (
        (OWNER.peer, "https://example.org/Lab".ljust(length, "b")),
        (GUEST.peer, "http://[::1]:8"),
    )
    assert invitation(web_pages=pages).startswith("p2pfleet-invitation-1:")
    opened = membership.read_invitation(invitation(web_pages=pages))
    assert (opened.web_pages, opened.network.bootstrap) == (pages, ())
    assert not any(map(check_bootstrap, membership.as_addresses(pages)))
    with pytest.raises(membership.P2pfleetError, match="not a valid invitation"):
        membership.read_invitation(invitation(web_pages=((OWNER.peer, "file:///etc"),)))
