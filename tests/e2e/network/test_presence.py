"""A machine's packets on a mobile connection and on a foreign LAN, read off its network device."""

from __future__ import annotations

import re
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.config.editing import set_keys
from p2pfleet.config.network_file import load_network
from p2pfleet.resources import resource_path
from p2pfleet.testnet.netns import Host, Internet
from tests.compat.released import command
from tests.e2e.hosts import wants_hosts
from tests.e2e.local import COMMAND, NodeProcess
from tests.e2e.machine import Machine
from tests.support.e2e.nodes import own_id, peers
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, wants_hosts]

DIGITS = resource_path("testnet", "jobs", "digits")
AS_CABLE = (
    "unshare", "-m", "sh", "-c", "mount -t tmpfs none /sys/class/net && mkdir /sys/class/net/eth0 "
    '&& echo 1 > /sys/class/net/eth0/type && exec "$@"', "sh",
)  # fmt: skip
"""Runs a command to which an emulated host's tunnel looks like Ethernet."""
QUIET_S = 8.0
"""Longer than the first retries of dials, the look for new addresses, and the first page fetch."""
ALL_PROTOCOLS, IPV4, TCP, SYN = 3, 0x800, 6, 2


class Tap:
    """Records the IPv4 packets that a host sends."""

    def __init__(self, host: Host, stack: ExitStack) -> None:
        with host.inside():
            self._socket = socket.socket(
                socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ALL_PROTOCOLS)
            )
        stack.enter_context(self._socket).setblocking(False)

    def sent(self) -> list[bytes]:
        """Return those since the last call."""
        found = []
        with suppress(BlockingIOError):
            while True:
                data, (device, protocol, kind, *_) = self._socket.recvfrom(2**16)
                if (protocol, kind) == (IPV4, socket.PACKET_OUTGOING) and device != "lo":
                    found.append(data)
        return found

    def said(self) -> list[bytes]:
        """Return the datagrams, dials and TCP data. The kernel itself answers others' dials."""
        found = []
        for packet in self.sent():
            body = packet[4 * (packet[0] & 15) :]
            is_bare = packet[9] == TCP and len(body) == 4 * (body[12] >> 4) and body[13] != SYN
            found += [] if is_bare or packet[9] == socket.IPPROTO_IGMP else [packet]
        return found


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as found:
        yield found


def status(node: NodeProcess) -> Any:
    return node.client.call("status")


@pytest.mark.long
def test_a_car_leaves_on_a_mobile_connection_and_returns_with_its_results(
    tmp_path: Path, stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfleet.node.project.owner.new_network.DEFAULT_BITS", 4)
    internet = stack.enter_context(Internet())
    names = "lab", "car", "desk"
    lab, car, desk = (Machine(internet.host(name), tmp_path, stack) for name in names)
    (tmp_path / "about.md").write_text("Digits.")
    with lab.host.inside():
        link = command(
            "project", "new", "Digits", "--about", tmp_path / "about.md", "--contact",
            "a@example.org", "--no-upnp", "--data-dir", lab.folder,
        )["link"]  # fmt: skip
    owner = lab.run()
    joins = [*COMMAND, "join", link, "--agree", "--no-start", "--data-dir", car.folder]
    wait_until("it has joined", lambda: not car.host.run(joins, capture_output=True).returncode)
    desk.type("join", link, "--agree", "--no-start")
    other = desk.run()
    (car.folder / "node.toml").write_text(
        'slots = 1\n[energy]\nbased_on = "none"\nwifi_only = true\ndwell_s = 0\n'
        '[[telemetry]]\nkind = "machine"\nevery_s = 0.2\n'
    )
    node = NodeProcess(car.folder)
    node._arguments = car.host.command([*AS_CABLE, *COMMAND, "run", "--data-dir", car.folder])
    stack.callback(node.stop)

    def rename(old: str, new: str) -> None:
        car.host.run(["ip", "link", "set", old, "name", new], check=True)

    node.start()
    node.client.call("pause")
    job = lab.type(
        "submit", DIGITS / "digits.onnx", DIGITS / "digits.npz", "--split", "0:225",
        "--quorum", "2", "--batch", "1", "--own-cores", "0",
    )["job"]["id"]  # fmt: skip
    wait_until("the desk has voted", lambda: status(other)["executed"] == 8)
    wait_until("the car knows both", lambda: len(peers(node)) == 2)
    owner.stop()
    node.client.call("resume")
    wait_until("all are certified", lambda: node.client.call("job", job=job)["certified"] == 8)
    other.stop()

    rename("eth0", "wwan0")
    wait_until("it is offline", lambda: status(node)["traffic_today"]["offline"])
    assert "offline while on a mobile network" in car.enter("status")
    node.stop()
    tap = Tap(car.host, stack)
    node.start()  # at a start it would also read the page, and dial before any sensor has reported
    owner.start()
    time.sleep(QUIET_S)
    assert tap.said() == []
    assert not peers(owner)
    assert owner.client.call("job", job=job)["state"] == "active"

    rename("wwan0", "eth0")
    wait_until("the job ends", lambda: owner.client.call("job", job=job)["state"] == "completed")
    assert status(node)["executed"] == 0, "the results had waited"
    wait_until("it reads the page", lambda: any(b"GET /" in one for one in tap.said()))

    rename("eth0", "wwan0")
    wait_until("its connection closes", lambda: not peers(owner) and not peers(node))
    time.sleep(2)  # for the goodbye of mDNS
    tap.sent()
    time.sleep(QUIET_S)
    assert tap.said() == []


def test_mdns_shows_nothing_lasting_and_still_joins_the_machines_of_a_closed_network(
    tmp_path: Path, stack: ExitStack
) -> None:
    internet = stack.enter_context(Internet())
    first, laptop = (Machine(internet.host(name, lan="cafe"), tmp_path, stack) for name in "ab")
    invitation = first.type("network", "new", "lab", "--profile", "publisher")["invitation"]
    laptop.type("network", "join", invitation, "--profile", "publisher")
    set_keys(first.folder, {"listen": ["/ip4/0.0.0.0/tcp/0"]})  # the invitation leads nowhere
    tap = Tap(laptop.host, stack)
    owner, node = first.run(), laptop.run()
    wait_until("they have met", lambda: own_id(node) in peers(owner))
    assert "mdns" in {
        one["found_by"] for each in (owner, node) for one in each.client.call("peers")
    }
    owner.stop()
    heard = bytearray()

    def names(address: str) -> set[bytes]:
        datagrams = [one for one in tap.sent() if one[9] == socket.IPPROTO_UDP]
        heard.extend(b"".join(datagrams))
        own = (one for one in datagrams if f"=/ip4/{address}/".encode() in one)
        return {name for one in own for name in re.findall(rb"[0-9a-f]{32}", one)}

    here = wait_until("it has announced itself", lambda: names(laptop.host.ip))
    moved = laptop.host.renumber()
    there = wait_until("it announces its new address", lambda: names(moved))
    assert here.isdisjoint(there)
    network = load_network(laptop.folder / "network.toml").id
    for lasting in (own_id(node)[-8:].encode(), network.hex()[:8].encode(), network[:8], b"/p2p/"):
        assert lasting not in heard
