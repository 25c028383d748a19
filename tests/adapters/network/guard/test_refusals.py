"""A host says why it has no place, and a volunteer leaves the hosts that it does not need."""

import pytest
from msgspec.structs import replace

from p2pfleet.adapters.network.identity import library_id
from p2pfleet.core.effects import PeerTarget
from p2pfleet.core.wire.names import ADDRESS_FULL_PROTOCOL, FULL_PROTOCOL, MAX_MESSAGE_BYTES
from tests.adapters.network.harness import QUICK, identity, meet, node, parts, trio_test
from tests.support.network.fakes import KEY, Gate
from tests.support.waiting import until

LONELY = replace(QUICK, target_peers=1, mdns=False, lookup_first_s=600)
HOST = replace(LONELY.for_host(), target_peers=0, room_every_s=600)
IS_HOST, IS_OWNER = identity(1)[0].__eq__, identity(4)[0].__eq__


@pytest.mark.parametrize(
    ("limits", "reason"),
    [
        ({"max_peers": 1}, FULL_PROTOCOL),
        ({"max_peers": 1, "spare_peers": 0}, FULL_PROTOCOL),
        ({"max_peers_on_loopback": 1}, ADDRESS_FULL_PROTOCOL),
    ],
)
@trio_test()
async def test_a_refused_peer_learns_why_and_the_owner_gets_in(limits, reason):
    async with (
        node(1, config=replace(HOST, **limits), essential=IS_OWNER) as host,
        node(2, host.addresses, config=LONELY) as member,
    ):
        await meet(host, member)
        async with node(3, host.addresses, config=LONELY, essential=IS_HOST) as late:
            await until(late.refusals)
            assert (late.refusals(), host.refused_peers()) == (
                {host.peer: reason},
                {late.peer: reason},
            )
            assert not parts(host).sessions.has(late.peer)
        async with node(4, host.addresses, config=LONELY) as owner:
            await meet(host, owner)


@trio_test()
async def test_a_non_member_gets_the_cause_and_evidence_of_the_largest_size():
    evidence, heard = [bytes(MAX_MESSAGE_BYTES), b"a page"], []
    inside, outside = Gate(1), Gate(1)
    inside.refusal = lambda peer, proof: ("removed", evidence)
    outside.refused_by = lambda peer, messages: heard.append(messages)
    async with (
        node(1, config=LONELY, gate=inside, swarm_key=KEY) as member,
        node(2, member.addresses, config=LONELY, gate=outside, swarm_key=KEY) as removed,
    ):
        await until(removed.refusals)
        assert (removed.refusals(), heard[0]) == ({member.peer: "removed"}, evidence)


@trio_test()
async def test_a_host_is_dialled_beyond_the_target_and_refused_while_it_is_avoided():
    sated = replace(LONELY, target_peers=0, attend_first_s=600)
    async with (
        node(1, config=HOST) as host,
        node(2, host.addresses, config=sated, essential=IS_HOST) as member,
    ):
        member.attend([PeerTarget(b"", 0, False, whom=(host.peer,))])
        await meet(host, member)
        member.attend([PeerTarget(b"", 0, False, avoid=(host.peer,))])
        assert parts(member).admission.refusal(library_id(host.peer))
        await until(lambda: not host.peers())
