"""When a router is searched for, and routers that miniupnpd cannot play. Nothing is sent here."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgspec
import psutil
import pytest
import trio
import trio.testing

from p2pfleet.adapters.network.nat import upnp
from tests.adapters.network.harness import QUICK, identity, node, trio_test


class Router:
    """Stands in for miniupnpc's client."""

    lanaddr = "192.168.1.7"

    def __init__(self) -> None:
        self.public = "11.0.0.1"
        self.permanent_only = False
        self.entries: dict[int, tuple[str, int, str, bool, int]] = {}

    def discover(self) -> None: ...

    def selectigd(self) -> None: ...

    def externalipaddress(self) -> str:
        return self.public

    def getspecificportmapping(self, port: int, _: str) -> Any:
        return self.entries.get(port)

    def addportmapping(
        self, external: int, _: str, host: str, port: int, label: str, __: str, lease: int
    ) -> None:
        if lease and self.permanent_only:
            raise Exception("OnlyPermanentLeasesSupported")
        self.entries[external] = host, port, label, True, lease

    def deleteportmapping(self, port: int, _: str) -> None:
        del self.entries[port]


@pytest.fixture(autouse=True)
def router(monkeypatch: pytest.MonkeyPatch) -> Router:
    found = Router()
    monkeypatch.setattr(upnp, "miniupnpc", SimpleNamespace(UPnP=lambda **_: found))
    monkeypatch.setattr(upnp, "_check_route", lambda: None)
    return found


@pytest.mark.parametrize("public", ["100.64.3.1", "192.168.0.2", "0.0.0.0", "", "::1", "a/b"])
def test_behind_another_nat_no_address_is_advertised(router: Router, public: str) -> None:
    router.public = public
    with pytest.raises(upnp.NoMapping, match="no public address"):
        upnp.Gateway("me").public_host()


def test_a_router_without_leases_gets_a_permanent_mapping(router: Router) -> None:
    upnp.Gateway("me").map(1, 1)
    router.permanent_only = True
    upnp.Gateway("me").map(2, 2)
    assert [entry[4] for entry in router.entries.values()] == [upnp.LEASE_S, 0]


def test_only_the_nodes_own_mappings_are_replaced_or_removed(router: Router) -> None:
    theirs = "192.168.1.9", 1, "game console", True, 0
    router.entries = {1: theirs, 2: ("192.168.1.8", 2, "p2pfleet me", True, 0)}
    gateway = upnp.Gateway("me")
    assert gateway.free_port(1) == 2
    with pytest.raises(upnp.NoMapping, match="elsewhere"):
        gateway.map(1, 1)
    gateway.unmap(1)
    gateway.map(2, 2)
    assert router.entries == {1: theirs, 2: (router.lanaddr, 2, "p2pfleet me", True, upnp.LEASE_S)}


@trio_test()
async def test_auto_waits_until_a_peer_sees_another_address_and_cannot_dial_it(
    router: Router, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes on one machine or one LAN therefore never search for a router."""
    entry = psutil.net_if_addrs()["lo"][0]._replace(address=router.lanaddr)
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: {"eth0": [entry]})
    started = trio.Event()

    async def run(*_: Any) -> None:
        started.set()
        await trio.sleep_forever()

    monkeypatch.setattr(upnp.PortMapper, "run", run)
    config = msgspec.structs.replace(QUICK, listen=("/ip4/0.0.0.0/tcp/0",), mdns=False, upnp="auto")
    async with node(1, config=config) as host:
        reachability = host._nat.reachability
        for answer in ((router.lanaddr, None), ("11.0.0.1", "/ip4/11.0.0.1/tcp/1")):
            reachability._answers[identity(2)[0]] = answer
            reachability._conclude()
            await trio.testing.wait_all_tasks_blocked()
            assert not started.is_set()
        reachability._answers[identity(2)[0]] = "11.0.0.1", None
        reachability._conclude()
        await started.wait()
