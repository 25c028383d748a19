"""Test router discovery, and router behaviour that miniupnpd lacks. No packet is sent."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import psutil
import pytest
import trio
import trio.testing

from p2pfleet.adapters.network.nat import upnp
from p2pfleet.adapters.network.nat.gateway import Refused, WanConnection
from p2pfleet.core.model.ids import sha256
from tests.adapters.network.harness import QUICK, identity, node, parts, trio_test
from tests.support.waiting import until

ENTRY = "InternalClient", "InternalPort", "PortMappingDescription", "Enabled", "LeaseDuration"
MINE = f"p2pfleet {sha256(b'meuuid:home').hex()[:8]}"


class Router:
    """Stands in for a WanConnection."""

    lanaddr = "192.168.1.7"
    device = "uuid:home"

    def __init__(self) -> None:
        self.public = "11.0.0.1"
        self.permanent_only = False
        self.refuses: set[tuple[str, int]] = set()
        self.entries: dict[int, tuple[str, int, str, bool, int]] = {}

    @property
    def lan_host(self) -> str:
        return self.lanaddr

    public_host = WanConnection.public_host

    def invoke(self, action: str, **given: Any) -> dict[str, str]:
        port = given.get("ExternalPort")
        if action == "GetExternalIPAddress":
            return {"ExternalIPAddress": self.public}
        if action == "GetSpecificPortMappingEntry":
            if port not in self.entries:
                raise Refused("714", "NoSuchEntryInArray")
            return dict(zip(ENTRY, map(str, self.entries[port]), strict=True))
        if action == "DeletePortMapping":
            if ("delete", port) in self.refuses:
                raise Refused("606", "Action not authorized")
            del self.entries[port]
            return {}
        assert action == "AddPortMapping"
        if ("add", port) in self.refuses:
            raise Refused("501", "ActionFailed")
        if given["LeaseDuration"] and self.permanent_only:
            raise Refused("725", "OnlyPermanentLeasesSupported")
        self.entries[port] = tuple(given[name] for name in ENTRY)
        if ("reply", port) in self.refuses:
            raise upnp.NoMapping("the router does not answer")
        return {}

    def leads_here(self) -> dict[int, int]:
        return {port: one[1] for port, one in self.entries.items() if one[0] == self.lanaddr}


@pytest.fixture(autouse=True)
def router(monkeypatch: pytest.MonkeyPatch) -> Router:
    found = Router()
    monkeypatch.setattr(upnp, "find_connection", lambda: found)
    return found


@pytest.mark.parametrize("public", ["100.64.3.1", "192.168.0.2", "0.0.0.0", "", "::1", "a/b"])
def test_behind_another_nat_no_address_is_advertised(router: Router, public: str) -> None:
    router.public = public
    with pytest.raises(upnp.NoMapping, match="no public address"):
        upnp.Router("me").public_host()


def test_a_router_without_leases_gets_a_permanent_mapping(router: Router) -> None:
    upnp.Router("me").map(1, 1)
    router.permanent_only = True
    upnp.Router("me").map(2, 2)
    assert [entry[4] for entry in router.entries.values()] == [upnp.LEASE_S, 0]


def test_a_nodes_label_differs_between_routers(router: Router) -> None:
    for port, device in enumerate(("uuid:home", "uuid:home", "uuid:cafe")):
        router.device = device
        upnp.Router("12D3KooWLastingKey").map(port, port)
    home, again, cafe = (entry[2] for entry in router.entries.values())
    assert home == again != cafe
    assert "stingKey" not in home + cafe


def test_only_the_nodes_own_mappings_are_replaced_or_removed(router: Router) -> None:
    theirs = "192.168.1.9", 1, "game console", True, 0
    router.lanaddr = "192.168.1.8"
    upnp.Router("me").map(2, 2)
    router.entries[1], router.lanaddr = theirs, Router.lanaddr
    client = upnp.Router("me")
    assert client.free_port(1) == 2
    with pytest.raises(upnp.NoMapping, match="elsewhere"):
        client.map(1, 1)
    client.unmap(1)
    client.map(2, 2)
    assert router.entries == {1: theirs, 2: (router.lanaddr, 2, MINE, True, upnp.LEASE_S)}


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
        reachability = parts(host).nat.reachability
        for answer in ((router.lanaddr, None), ("11.0.0.1", "/ip4/11.0.0.1/tcp/1")):
            reachability._answers[identity(2)[0]] = answer
            reachability._conclude()
            await trio.testing.wait_all_tasks_blocked()
            assert not started.is_set()
        reachability._answers[identity(2)[0]] = "11.0.0.1", None
        reachability._conclude()
        await started.wait()


@trio_test()
async def test_a_node_that_starts_before_its_machine_has_an_address_still_maps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loopback = psutil.net_if_addrs()["lo"]
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: {"lo": loopback})
    config = msgspec.structs.replace(QUICK, listen=("/ip4/0.0.0.0/tcp/0",), mdns=False, upnp="on")
    async with node(1, config=config) as host:
        await until(lambda: any("/11.0.0.1/" in one for one in host.addresses))


CONSOLE = "192.168.1.9", 1, "game console", True, 0
MINUTE = 61


@pytest.fixture
def simulate(monkeypatch: pytest.MonkeyPatch) -> Callable[[Callable[[], Awaitable[None]]], None]:
    """Run a scenario on a clock that jumps, with the router's calls in the same thread."""

    async def inline(function: Any, *arguments: Any, **_: Any) -> Any:
        await trio.lowlevel.checkpoint()
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", inline)
    monkeypatch.setattr(upnp, "_UNMAP_S", None)
    return lambda scenario: trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))


@asynccontextmanager
async def mapping(published: Any = (), bulk_port: int = 5000) -> AsyncIterator[upnp.PortMapper]:
    mapper = upnp.PortMapper("me", 600, lambda: None, lambda: published)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(mapper.run, "0.0.0.0", 4741, bulk_port)
        await trio.sleep(1)
        yield mapper
        await mapper.close()
        nursery.cancel_scope.cancel()


def test_after_a_new_lan_address_the_node_returns_to_its_port(
    router: Router, simulate: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        async with mapping([("11.0.0.1", 4741)]) as mapper:
            router.lanaddr, router.refuses = "192.168.1.8", {("delete", 4741)}
            mapper.moved()
            await trio.sleep(3 * MINUTE)
            assert mapper.address == "/ip4/11.0.0.1/tcp/4742"
            assert caplog.text.count("does not grant port 4741") == 1
            del router.entries[4741]
            await trio.sleep(MINUTE)
            assert mapper.address == "/ip4/11.0.0.1/tcp/4741"
            assert router.leads_here() == {4741: 4741, 5000: 5000}

    simulate(scenario)


def test_every_port_that_was_given_out_is_kept_and_no_other(router: Router, simulate: Any) -> None:
    async def scenario() -> None:
        router.entries[4741] = CONSOLE
        published = [("11.0.0.1", 4741)]
        async with mapping(published, 0) as mapper:
            published.insert(0, ("11.0.0.1", 4742))
            del router.entries[4741]
            await trio.sleep(MINUTE)
            assert router.leads_here() == {4741: 4741, 4742: 4741}
            assert mapper.address == "/ip4/11.0.0.1/tcp/4741"
        assert router.entries == {}
        async with mapping(published[:1], 0):  # 4741 is a neighbour's, which is switched off
            assert router.leads_here() == {4742: 4741}

    simulate(scenario)


@pytest.mark.parametrize("refused", [4741, 5000])
def test_a_refused_removal_leaves_only_that_port(
    router: Router, simulate: Any, refused: int
) -> None:
    async def scenario() -> None:
        async with mapping():
            router.refuses = {("delete", refused)}

    simulate(scenario)
    assert list(router.entries) == [refused]


def test_a_restart_and_a_new_public_address_are_noticed_within_a_minute(
    router: Router, simulate: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario() -> None:
        async with mapping([("11.0.0.1", 4741)]) as mapper:
            router.entries.clear()
            await trio.sleep(MINUTE)
            assert router.leads_here() == {4741: 4741, 5000: 5000}
            router.public = ""
            await trio.sleep(20 * MINUTE)
            assert mapper.address is None
            for router.public in ("11.0.0.2", "11.0.0.3"):
                await trio.sleep(MINUTE)
                assert mapper.address == f"/ip4/{router.public}/tcp/4741"
            assert "is now 11.0.0.3, but invitations" in caplog.text

    simulate(scenario)


@pytest.mark.parametrize("fault", ["add", "reply"])
def test_an_error_during_a_renewal_moves_no_port(router: Router, simulate: Any, fault: str) -> None:
    async def scenario() -> None:
        async with mapping() as mapper:
            router.refuses = {(fault, 4741), (fault, 5000)}
            await trio.sleep(11 * MINUTE)
            assert mapper.address == "/ip4/11.0.0.1/tcp/4741"
            assert router.leads_here() == {4741: 4741, 5000: 5000}

    simulate(scenario)
    assert router.entries == {}


def test_a_spare_port_is_not_the_bulk_port_and_mappings_left_by_a_crash_are_removed(
    router: Router, simulate: Any
) -> None:
    async def scenario() -> None:
        router.entries = {4741: CONSOLE, 4745: (router.lanaddr, 4741, MINE, True, 0)}
        async with mapping(bulk_port=4742):
            assert router.leads_here() == {4742: 4742, 4743: 4741}

    simulate(scenario)
    assert router.entries == {4741: CONSOLE}


def test_mappings_are_removed_from_a_router_that_restarted_with_them(
    router: Router, simulate: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    restarted = Router()

    async def scenario() -> None:
        async with mapping():
            restarted.entries, router.entries, router.public = router.entries, {}, ""
            monkeypatch.setattr(upnp, "find_connection", lambda: restarted)

    simulate(scenario)
    assert restarted.entries == {}
