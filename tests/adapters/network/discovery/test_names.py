"""Host names, /dnsaddr records, and machines with and without IPv6."""

from __future__ import annotations

import errno
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest
import trio

from p2pfleet.config.addresses import check_bootstrap
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import peer_text
from p2pfleet.testnet.netns import obstacle
from tests.adapters.network.harness import QUICK, identity, meet, node, parts, trio_test

PEER = peer_text(identity(1)[0])
BOTH = msgspec.structs.replace(QUICK, listen=("/ip4/0.0.0.0/tcp/0", "/ip6/::/tcp/0"), mdns=False)


@pytest.mark.skipif(bool(obstacle()), reason=obstacle())
def test_a_node_starts_without_a_name_server_and_uses_the_hosts_file_and_a_later_server(
    tmp_path: Path,
) -> None:
    resolv, hosts = tmp_path / "resolv.conf", tmp_path / "hosts"
    resolv.write_text("# offline\n")
    hosts.write_text("127.0.0.1 localhost labserver\n::1 labserver6\n")
    script = (
        'mount --bind "$1" /etc/resolv.conf && mount --bind "$2" /etc/hosts && '
        'exec "$0" -m tests.adapters.network.discovery.offline_machine "$1"'
    )
    done = subprocess.run(
        ["unshare", "--mount", "--net", "sh", "-c", script, sys.executable, resolv, hosts],
        cwd=Path(__file__).parents[4], capture_output=True, text=True, timeout=180, check=False,
    )  # fmt: skip
    assert done.stdout.splitlines() == ["hosts file", "late name server", "dnsaddr"], done.stderr
    assert done.returncode == 0, done.stderr


def test_which_dnsaddr_bootstraps_a_configuration_may_have() -> None:
    for good in ("/dnsaddr/lab.example", f"/dnsaddr/lab.example/p2p/{PEER}"):
        assert check_bootstrap(good) is None
    for bad in (
        "/dnsaddr/",
        "/dnsaddr/a b",
        "/dnsaddr/a/tcp/1",
        "/dnsaddr/a/p2p/x",
        "/dnsaddr/a\n",
    ):
        assert check_bootstrap(bad) is not None


@pytest.fixture
def loopback_only(monkeypatch: pytest.MonkeyPatch) -> None:
    devices = {"lo": psutil.net_if_addrs()["lo"]}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: devices)


@trio_test()
async def test_a_node_is_reached_over_both_ip_versions(loopback_only: None) -> None:
    async with node(1, config=BOTH) as first:
        assert [one.split("/")[2] for one in first.addresses] == ["127.0.0.1", "::1"]
        for number, address in enumerate(first.addresses, 2):
            async with node(number, (address,)) as other:
                await meet(first, other)
                connection = parts(first).swarm.get_connections(parts(other).libp2p.get_id())[0]
                assert connection.muxed_conn.get_remote_address()[0] == address.split("/")[2]
        assert len({one.split("/")[4] for one in first.addresses}) == 1, "both use one port"


@trio_test()
async def test_without_ipv6_a_node_listens_on_ipv4_unless_it_was_told_to_use_ipv6_only(
    loopback_only: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = trio.socket.socket

    def without_ipv6(family: int = socket.AF_INET, *more: Any) -> Any:
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        return real(family, *more)

    monkeypatch.setattr(trio.socket, "socket", without_ipv6)
    async with node(1, config=BOTH) as first:
        assert [one.split("/")[2] for one in first.addresses] == ["127.0.0.1"]
        assert first.bulk.port
    with pytest.raises(P2pfleetError, match="Cannot listen"):
        async with node(1, config=msgspec.structs.replace(BOTH, listen=BOTH.listen[1:])):
            pass
