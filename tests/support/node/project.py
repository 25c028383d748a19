"""A project's signed descriptions, statements of work, and members."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfleet.adapters.store import figures as stored
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.verified import VerifiedStatement
from p2pfleet.node.ban_service import BanService
from p2pfleet.node.project.description import Project, sign_project
from p2pfleet.node.project.owner.names import Names
from p2pfleet.node.project.web.project_keeper import ProjectKeeper
from p2pfleet.node.tabs.ban_gate import BanGate
from p2pfleet.runtime.crypto.signing import Signer
from tests.core.samples import ALICE, BOB, CAPABILITY, CAROL, NETWORK, PAULA, received, seal
from tests.support.core.hosts import member


def figures_of(task=1, kind="texts", parts=()):
    return ms.TaskFigures(
        bytes([task]) * 32, "a", "", task, 9, "completed", kind, 300, "exact", 300, parts
    )


def statement(sequence, task=1, settled=300, publisher=PAULA, kind="texts", network=NETWORK):
    shares = tuple(ms.PeerShare(peer, settled, ms.WORK_MAX) for peer in sorted((ALICE, BOB)))
    body = ms.WorkStatement(
        network, publisher, sequence, figures_of(task, kind), settled, 2, shares
    )
    return VerifiedStatement(seal(body), body)


@pytest.fixture
def store(tmp_path):
    found = stored.FigureStore(tmp_path)
    yield found
    found.close()


SIGNER = Signer(bytes(32))
PARAMETERS = NetworkParameters("birds", owner=SIGNER.peer)
LAN, MOVED, PUBLIC, LOCAL = (
    f"/ip4/{host}/tcp/4741/p2p/{peer_text(SIGNER.peer)}"
    for host in ("192.168.1.5", "192.168.1.9", "11.0.0.1", "127.0.0.1")
)


def signed(folder: Path, *addresses: str, page: str = "http://192.168.1.5:8742") -> Project:
    return sign_project(folder, PARAMETERS, SIGNER, 1, name="a", page=page, addresses=addresses)


def keeper_of(folder: Path, me: Signer, *addresses: str) -> tuple[ProjectKeeper, Any]:
    """Return a keeper and its driver. The node's peers are the list ``driver.node.peers``."""
    consent, peers = Consent(CAPABILITY, owner=SIGNER.peer), list[PeerId]()

    async def carry_out(event: ev.DescriptionReceived) -> None:
        consent.describe(event.description, NetworkFile(PARAMETERS).id)

    node = SimpleNamespace(
        me=me.peer, consent=consent, peers=peers, outside="", clock_fault=False,
        membership=SimpleNamespace(here=peers.__contains__, present=peers.copy),
    )  # fmt: skip
    driver = SimpleNamespace(node=node, carry_out=carry_out)
    parts: Any = (
        SimpleNamespace(data_dir=folder, network=NetworkFile(PARAMETERS)), driver,
        SimpleNamespace(addresses=addresses, told=addresses, enter_at=list, use_pages=list),
        None, me, SimpleNamespace(wall_ms=lambda: 2),
    )  # fmt: skip
    return ProjectKeeper(*parts), driver


class Member:
    """A node of a project with a host, and its ban service."""

    def __init__(self, folder: Path, me: PeerId, follows_owner: bool = True) -> None:
        folder.mkdir(exist_ok=True)
        self.bench = member(me)
        self.node = self.bench.node
        self.gate = BanGate(lambda: (CAROL,))
        names = Names(folder, lambda _: False, lambda _: True)
        clock = SimpleNamespace(wall_ms=lambda: 1)
        self.bans = BanService(folder, self, names, self.gate, clock, follows_owner)

    async def carry_out(self, event: ev.Event) -> None:
        self.bench.tell(event)

    async def publish(self, body) -> None:
        self.bench.tell(received(self.node.me, seal(body)))

    async def take(self, event: ev.Event) -> None:
        self.bench.tell(event)
        await self.bans.review()
