"""The ban service of a running node: saved bans, the gateway's gate, and the public names."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.node.ban_service import BanService
from p2pfleet.node.project.owner.bans import parse_block
from p2pfleet.node.project.owner.names import Names
from p2pfleet.node.tabs.ban_gate import BanGate
from p2pfleet.ports.tabs import TabRefused
from tests.adapters.network.harness import trio_test
from tests.core.bench import publishing
from tests.core.samples import ALICE, BOB, CAROL, OWNER, PAULA
from tests.support.core.hosts import HOST, ban_list, meet
from tests.support.node.project import Member


@pytest.mark.parametrize(
    ("text", "block"),
    [
        ("203.0.113.77", "203.0.113.0/24"),
        ("203.0.113.77/24", "203.0.113.0/24"),
        ("203.0.113.64/26", "203.0.113.0/24"),
        ("::ffff:203.0.113.77", "203.0.113.0/24"),
        ("[2001:DB8:1:2::3]", "2001:db8:1::/48"),
        ("fe80::1%eth0", "fe80::/48"),
        ("203.0.0.0/16", None),
        ("2001:db8::/32", None),
        ("2002:cb00:714d::1", "203.0.113.0/24"),
        ("unknown", "unknown"),
        ("2001", None),
        ("", None),
    ],
)
def test_any_address_of_a_block_names_it(text: str, block: str | None) -> None:
    assert parse_block(text) == block


class Owner:
    """A publisher whose unit 0 is certified by Alice and by Bob, who is its visitor."""

    def __init__(self, folder: Path) -> None:
        self.bench, _, _ = publishing()
        self.bench.settlement().gateways[BOB] = PAULA
        self.node = self.bench.node
        self.names = Names(folder, lambda _: False, lambda _: True)
        self.gate = BanGate(lambda: (BOB, CAROL))
        clock = SimpleNamespace(wall_ms=lambda: 1, monotonic_ms=lambda: 1)
        self.bans = BanService(folder, self, self.names, self.gate, clock)
        self.refused: list[PeerId] = []

    async def carry_out(self, event: ev.Event) -> None:
        self.bench.tell(event)

    async def visit(self, key: PeerId, address: str) -> None:
        try:
            with self.gate.visit(key, address):
                await trio.sleep_forever()
        except TabRefused:
            self.refused.append(key)


@trio_test()
async def test_a_blocks_ban_ends_its_visits_and_voids_their_votes_beyond_a_restart(tmp_path):
    owner = Owner(tmp_path)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(owner.visit, BOB, "11.0.0.1")
        nursery.start_soon(owner.visit, CAROL, "11.0.1.1")
        await wait_all_tasks_blocked()
        await owner.bans.project_ban("11.0.0.200")
        await wait_all_tasks_blocked()
        assert (owner.refused, owner.bench.state(0)) == ([BOB], "open")
        blocks = (await owner.bans.volunteers())["blocks"]
        assert [(one["block"], one["tabs"], one["banned"]) for one in blocks] == [
            ("11.0.1.0/24", 1, False),
            ("11.0.0.0/24", 0, True),
        ]
        nursery.cancel_scope.cancel()

    again = Owner(tmp_path)
    await again.bans.load()
    await again.bans.project_ban("12.0.0.1")  # saving again must keep the keys
    assert again.bench.state(0) == "open"
    with pytest.raises(TabRefused, match="banned"):
        again.gate.check("11.0.0.9")
    await again.bans.project_unban("11.0.0.0/24")
    again.gate.check("11.0.0.9")
    assert again.bench.state(0) == "certified"


@trio_test()
async def test_only_the_owner_sees_the_name_of_a_banned_volunteer(tmp_path):
    owner = Owner(tmp_path)
    owner.names.take(ALICE, "Ann")
    await owner.bans.project_ban("ann")
    assert (owner.names.view(), owner.bench.state(0)) == ({}, "open")
    listed = {one["peer"]: one for one in (await owner.bans.volunteers())["volunteers"]}
    assert (listed[peer_text(ALICE)]["name"], listed[peer_text(ALICE)]["banned"]) == ("Ann", True)
    await owner.bans.project_unban("Ann")
    assert owner.names.view() == {peer_text(ALICE): "Ann"}


@trio_test()
async def test_the_owners_ban_of_a_block_ends_a_hosts_tab_and_voids_its_votes(tmp_path):
    owner, host, colleague = (Member(tmp_path / one.hex(), one) for one in (OWNER, HOST, PAULA))
    meet(owner.bench, HOST)
    with host.gate.visit(CAROL, "11.0.0.1"):
        await host.bans.review()
    await owner.take(ev.BlocksReceived(HOST, host.node.ban_lists.host_blocks[HOST]))
    (block,) = (await owner.bans.volunteers())["blocks"]
    assert (block["block"], block["tabs"]) == ("11.0.0.0/24", 1)

    await owner.bans.project_ban("11.0.0.7")
    assert await owner.bans.hosts_without_bans() == ["https://a.example"]
    listed = owner.node.ban_lists.of_owner
    for one, source in ((host, OWNER), (colleague, HOST), (owner, HOST)):
        await one.take(ev.BanListReceived(source, listed))
    assert await owner.bans.hosts_without_bans() == []
    with pytest.raises(TabRefused):
        host.gate.check("11.0.0.200")
    assert (
        owner.node.ban_lists.applied.visitors
        == colleague.node.ban_lists.applied.visitors
        == (CAROL,)
    )

    await owner.bans.project_unban("11.0.0.7")
    await colleague.take(ev.BanListReceived(HOST, owner.node.ban_lists.of_owner))
    assert colleague.node.ban_lists.applied.visitors == ()


@pytest.mark.parametrize(("me", "banned"), [(PAULA, ()), (HOST, (BOB,))])
@trio_test()
async def test_a_publisher_can_ignore_the_owners_bans_but_a_host_cannot(tmp_path, me, banned):
    node = Member(tmp_path, me, follows_owner=False)
    await node.take(ev.BanListReceived(OWNER, ban_list(BOB)))
    assert (node.node.ban_lists.applied.volunteers if node.node.ban_lists.applied else ()) == banned


@trio_test()
async def test_an_owner_that_lost_its_bans_takes_them_back_from_a_host(tmp_path):
    owner = Member(tmp_path, OWNER)
    await owner.take(ev.BanListReceived(HOST, ban_list(BOB, sequence=9)))
    await owner.bans.project_ban(peer_text(ALICE))
    listed = owner.node.ban_lists.of_owner.bans
    assert (listed.volunteers, listed.sequence) == ((BOB, ALICE), 10)
