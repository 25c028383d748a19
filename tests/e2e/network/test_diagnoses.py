"""Real nodes in namespaces that cannot take part, and are told why and what to do."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.testnet.netns import Internet
from tests.e2e.hosts import Tag, wants_hosts
from tests.e2e.local import COMMAND, NodeProcess
from tests.e2e.machine import Machine
from tests.e2e.upnp_router import PUBLIC
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, wants_hosts]

QUIET = "--profile", "publisher"
PROXY = """
import socket
server = socket.create_server(("", 3128))
print("ready", flush=True)
while True:
    with server.accept()[0] as client:
        target = client.recv(4096).split()[1].decode()
        print(target, flush=True)
        try:
            socket.create_connection(target.split(":"), 3).close()
            client.sendall(b"HTTP/1.1 200 OK\\r\\n\\r\\n")
        except OSError:
            client.sendall(b"HTTP/1.1 503 Service Unavailable\\r\\n\\r\\n")
"""


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], Machine]]:
    tag = Tag(monkeypatch)
    with Internet(seed=9, public=PUBLIC) as internet, ExitStack() as stack:
        yield lambda name: Machine(internet.host(name), tmp_path, stack)
    assert not tag.in_hosts()


def status(node: NodeProcess) -> Any:
    return node.client.call("status") if node.client.alive() else {"peers": 0}


def doctor(machine: Machine, *variables: str) -> dict[str, Any]:
    command = ["env", *variables, *COMMAND, "doctor", "--json", "--data-dir", machine.folder]
    done = subprocess.run(
        machine.host.command(command), capture_output=True, timeout=120, check=False
    )
    return {one["check"]: one for one in json.loads(done.stdout)["checks"]}


@pytest.mark.long
def test_a_copy_and_a_latecomer_are_told_and_each_recovers_with_one_command(machine: Any) -> None:
    owner, original, copy, late = map(machine, ("owner", "original", "copy", "late"))
    invitation = owner.type("network", "new", "lab", "--no-upnp", "--uses", "1", *QUIET)
    for one in (original, late):
        one.type("network", "join", invitation["invitation"], *QUIET)
    first, nodes = owner.run(), [original.run()]
    wait_until("it is a member", lambda: status(nodes[0])["network"]["member"])
    nodes[0].stop()
    shutil.copytree(original.folder, copy.folder)
    nodes = [original.run(), late.run()]
    wait_until("it is back", lambda: status(nodes[0])["peers"])
    assert not status(nodes[0])["identity"]["copied"]
    nodes.append(copy.run())
    for node in nodes[::2]:
        wait_until("it logs the cause", lambda: "same identity" in node._log.read_text())  # noqa: B023
    assert "p2pfleet identity renew INVITATION" in copy.enter("status")
    wait_until("it logs the cause", lambda: "have used up" in nodes[1]._log.read_text())
    wait_until("so does the owner", lambda: "invitation is used up" in first._log.read_text())
    assert "network join INVITATION" in status(nodes[1])["network"]["outside"]

    again = owner.type("network", "invite", "--uses", "2")["invitation"]
    assert copy.type("identity", "renew", again)["restarted"]
    late.type("network", "join", again)
    wait_until("all three take part", lambda: status(first)["peers"] == 3)
    wait_until("the original meets the others", lambda: status(nodes[0])["peers"] == 3)


@pytest.mark.long
def test_doctor_tells_a_network_that_allows_only_a_proxy_from_a_node_that_is_down(
    machine: Any,
) -> None:
    owner, gateway, office = map(machine, ("owner", "gateway", "office"))
    made = owner.type("network", "new", "lab", "--no-upnp", *QUIET)
    office.type("network", "join", made["invitation"], *QUIET)
    variables = f"https_proxy=http://{gateway.host.ip}:3128", "no_proxy="
    with gateway.host.popen(
        [sys.executable, "-c", PROXY], stdout=subprocess.PIPE, text=True
    ) as proxy:
        try:
            assert proxy.stdout.readline() == "ready\n"
            assert "may be down" in doctor(office, *variables)["proxy"]["seen"]
            owner.run()
            assert "proxy" not in doctor(office, *variables)
            block = ["ip", "route", "add", "prohibit", owner.host.ip]
            subprocess.run(office.host.command(block), check=True, timeout=60)
            found = doctor(office, *variables)["proxy"]
        finally:
            proxy.kill()
        assert proxy.stdout.read().split() == [f"{owner.host.ip}:4741"] * 2
    assert (found["level"], "allows only a proxy" in found["seen"]) == ("problem", True)
