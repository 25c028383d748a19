"""Test the choice and order of the addresses that a machine advertises."""

from __future__ import annotations

import json
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from p2pfleet.system import routes

LAN = "192.168.1.23"


@pytest.fixture(autouse=True)
def uncached() -> Iterator[None]:
    routes._ordered.cache_clear()
    yield
    routes._ordered.cache_clear()


def machine(patch: pytest.MonkeyPatch, adapters: dict[str, str], routed: list[str]) -> None:
    """Imitate adapters, of which those that start with ``-`` are unplugged."""
    adapters = {"lo": "127.0.0.1 ::1", **adapters}
    entries = {
        name: [
            SimpleNamespace(family=socket.AF_INET6 if ":" in one else socket.AF_INET, address=one)
            for one in hosts.split()
        ]
        for name, hosts in adapters.items()
    }
    stats = {name: SimpleNamespace(isup=name[0] != "-") for name in adapters}
    patch.setattr(psutil, "net_if_addrs", lambda: entries)
    patch.setattr(psutil, "net_if_stats", lambda: stats)
    patch.setattr(routes, "default_routes", lambda: routed)


@pytest.mark.parametrize(
    ("adapters", "routed", "expected"),
    [
        pytest.param(
            {"-Ethernet": "10.0.0.9", "Bluetooth": "169.254.1.4", "vEthernet (WSL)": "172.22.96.1"}
            | {"Ethernet 2": "10.1.1.1", "Wi-Fi": LAN},
            [LAN], [LAN, "10.1.1.1", "172.22.96.1"], id="windows",
        ),
        pytest.param(
            {"vEthernet (External)": LAN, "Ethernet 2": "10.1.1.1"},
            [LAN], [LAN, "10.1.1.1"], id="the LAN is a bridge",
        ),
        pytest.param(
            {"wlan0": "10.1.1.1", "eth0": LAN}, ["eth0", "wlan0"], [LAN, "10.1.1.1"], id="metrics"
        ),
        pytest.param(
            {"utun4": "10.8.0.2", "en0": LAN}, ["utun4", "en0"], [LAN, "10.8.0.2"], id="a VPN"
        ),
        pytest.param(
            {"docker0": "172.17.0.1", "wg0": "10.8.0.2", "eth0": LAN},
            [], [LAN, "10.8.0.2", "172.17.0.1"], id="no default route",
        ),
        pytest.param({"-eth0": LAN}, ["eth0"], [], id="unplugged"),
    ],
)  # fmt: skip
def test_the_lan_comes_first(adapters, routed, expected, monkeypatch):
    machine(monkeypatch, adapters, routed)
    assert routes.own_hosts(socket.AF_INET) == [*expected, "127.0.0.1"]
    assert routes.main_host() == [*expected, "127.0.0.1"][0]


def test_a_link_local_address_serves_only_nodes_that_have_no_other(monkeypatch):
    machine(monkeypatch, {"eth0": "169.254.1.4 fe80::1"}, [])
    assert routes.own_hosts(socket.AF_INET) == ["169.254.1.4", "127.0.0.1"]
    assert routes.own_hosts(socket.AF_INET6) == ["::1"]
    assert routes.main_host() == "127.0.0.1"


def test_public_ipv6_addresses_come_first(monkeypatch):
    machine(monkeypatch, {"eth0": "fd00::7 fe80::7%eth0", "he-ipv6": "2001:db8::7"}, ["eth0"])
    assert routes.own_hosts(socket.AF_INET6) == ["2001:db8::7", "fd00::7", "::1"]


def test_the_table_of_macos_is_read():
    table = """Routing tables

Internet:
Destination        Gateway            Flags               Netif Expire
default            link#30            UCSg               ipsec0
default            192.168.1.1        UGScIg                en7
default            192.168.1.1        UGScIg                en0
128.0/1            10.33.0.2          UGSc                utun2
169.254            link#11            UCS                   en0      !
"""
    assert routes.netstat_routes(table) == ["en7", "en0", "ipsec0"]


def test_the_tables_of_windows_are_read():
    def table(*rows: tuple[int, ...]) -> bytes:
        words = [len(rows), *(word for row in rows for word in row), 0]
        return struct.pack(f"<{len(words)}I", *words)

    def route(mask: int, adapter: int, kind: int, metric: int) -> tuple[int, ...]:
        return 0, mask, 0, 0, adapter, kind, 3, 0, 0, metric, 0, 0, 0, 0

    rows = route(0, 1, 3, 0), route(0, 2, 4, 50), route(0, 3, 4, 25), route(0x80, 4, 4, 1)
    addresses = [(10 + (adapter << 24), adapter, 0, 0, 0, 0) for adapter in (1, 2, 3, 4)]
    found = routes.windows_routes(table(*rows), table(*addresses))
    assert found == ["10.0.0.3", "10.0.0.2", "10.0.0.1"]


def test_the_routes_of_this_system_name_its_adapters():
    adapters = psutil.net_if_addrs()
    known = {*adapters, *(one.address for entries in adapters.values() for one in entries)}
    assert set(routes.default_routes()) <= known


ADAPTERS = f"""
ip link set lo up
ip link add Wi-Fi up type veth peer name Other
ip link add Ethernet up type veth peer name Bluetooth
ip link set Other up
ip addr add {LAN}/24 dev Wi-Fi
ip addr add 11.0.0.2/24 dev Other
ip addr add 10.0.0.9/24 dev Ethernet
ip addr add 169.254.17.9/16 dev Other
ip route add default via 192.168.1.1 metric 100
ip route add default via 11.0.0.1 metric 600
until ip link show Wi-Fi | grep -q 'state UP' && ip link show Other | grep -q 'state UP'
do sleep 0.05; done
exec "$@"
"""
ASK = """
import json, sys
from pathlib import Path
from p2pfleet.node.data_dir import DEFAULT_NETWORK, join_network
from p2pfleet.node.project.owner import entry_points, hosting
from p2pfleet.system.routes import main_host

folder = Path(sys.argv[1])
join_network(folder, DEFAULT_NETWORK)
invited = entry_points.own_addresses(folder, DEFAULT_NETWORK, "me")
print(json.dumps([main_host(), hosting.own_page(folder), [one.split("/")[2] for one in invited]]))
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs a network namespace")
def test_links_and_invitations_follow_the_kernels_routes(tmp_path: Path):
    if subprocess.run(
        ["sh", "-c", "unshare -rn ip link"], capture_output=True, check=False
    ).returncode:
        pytest.skip("needs unshare and ip")
    settings = 'listen = ["/ip4/0.0.0.0/tcp/4741"]\npage_port = 8742\nupnp = false\n'
    settings += '[energy]\nbased_on = "none"\n'
    (tmp_path / "node.toml").write_text(settings)
    command = ["unshare", "-rn", "sh", "-ec", ADAPTERS, "sh", sys.executable, "-c", ASK, tmp_path]
    found = json.loads(subprocess.check_output(command))
    assert found == [LAN, f"http://{LAN}:8742", [LAN, "11.0.0.2"]]
