"""Homes behind a router with a real UPnP daemon: port mappings, and a first network."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfleet.config.network_file import save_network
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.project.owner.entry_points import published_endpoints
from p2pfleet.resources import resource_path
from p2pfleet.testnet.netns import Internet
from tests.e2e.hosts import Tag, wants_hosts
from tests.e2e.local import NodeProcess
from tests.e2e.machine import Machine
from tests.e2e.upnp_router import PUBLIC, Daemon, upnp_daemon
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, wants_hosts]

DIGITS = resource_path("testnet", "jobs", "digits")

MAPPER = """
import sys, trio
from p2pfleet.adapters.network.nat.upnp import PortMapper

async def main():
    published = []  # the first address, which an invitation goes on naming while the router is down

    def changed():
        if not published:
            host, port = mapper.address.split("/")[2::2]
            published.append((host, int(port)))
        print(mapper.address, flush=True)

    mapper = PortMapper(sys.argv[1], 0.5, changed, lambda: published)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(mapper.run, "0.0.0.0", 4741, int(sys.argv[2]))
        await trio.to_thread.run_sync(sys.stdin.read)
        await mapper.close()
        nursery.cancel_scope.cancel()

trio.run(main)
"""


class Street:
    def __init__(self, folder: Path, internet: Internet, stack: ExitStack) -> None:
        self.internet = internet
        self.router = internet.router("home")
        self.daemon: Daemon = stack.enter_context(upnp_daemon(self.router, folder))
        self._folder = folder
        self.stack = stack

    def machine(self, name: str, **where: Any) -> Machine:
        return Machine(self.internet.host(name, **where), self._folder, self.stack)


@pytest.fixture
def street(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Street]:
    tag = Tag(monkeypatch)
    with Internet(seed=3, public=PUBLIC) as internet, ExitStack() as stack:
        yield Street(tmp_path, internet, stack)
    assert not tag.in_hosts()


def status(node: NodeProcess) -> Any:
    return node.client.call("status")


def test_a_closed_network_of_three_machines_takes_two_commands_on_each(
    street: Street, tmp_path: Path
) -> None:
    first = street.machine("first", behind=street.router)
    others = [
        street.machine("second"),
        street.machine("third", behind=street.internet.router("mobile", "symmetric")),
    ]
    made = first.type("network", "new", "lab", "--agree", "--upnp")
    assert [one.partition("/p2p/")[0] for one in made["addresses"]] == [
        f"/ip4/{first.host.ip}/tcp/4741",
        f"/ip4/{street.router.ip}/tcp/4741",
    ]
    assert street.daemon.mappings() == {}, "only a running node has a port open"
    assert published_endpoints(first.folder) == ((street.router.ip, 4741),)
    owner = first.run()
    nodes = []
    for machine in others:
        machine.type("network", "join", made["invitation"], "--agree")
        nodes.append(machine.run())
    assert [len(machine.typed) for machine in (first, *others)] == [2, 2, 2]

    results = tmp_path / "results"
    first.type(
        "submit", DIGITS / "digits.onnx", DIGITS / "digits.npz", "--split", "0:600",
        "--output", results, "--wait-for-peers", "--own-cores", "0",
    )  # fmt: skip
    print(*(f"{one.host.name}: {', '.join(one.typed)}" for one in (first, *others)), sep="\n")
    outputs = [np.load(one) for one in sorted((results / "outputs").iterdir())]
    assert sum(len(one[one.files[0]]) for one in outputs) == 1797
    assert all(status(node)["executed"] for node in nodes)
    assert street.daemon.mappings()[4741] == (first.host.ip, 4741)
    assert len(street.daemon.mappings()) == 2, "the bulk port too"

    # An invitation made while the node runs has its public address, and names its user.
    later = first.type("network", "invite", "--name", "LAB-PC-7")
    assert set(later["addresses"]) == set(made["addresses"])
    fourth = street.machine("fourth")
    peer = fourth.type("network", "join", later["invitation"], "--profile", "publisher")["peer"]
    invited = fourth.run()
    wait_until("it is a member", lambda: status(invited)["network"]["member"])
    row = {"peer": peer, "name": "LAB-PC-7", "admitted": True, "how": "invited"}
    row["invitation_key"] = later["key"]
    listing = "network", "members", "list", first.folder / "network.toml"
    wait_until("the owner lists it", lambda: row in first.type(*listing)["members"])
    changed = first.type("network", "members", "remove", "LAB-PC-7")["changed"]
    assert changed == [{"peer": peer, "name": "LAB-PC-7", "admitted": False}]
    wait_until("it is out", lambda: not status(invited)["network"]["member"])

    owner.stop()
    wait_until("the ports are closed", lambda: street.daemon.mappings() == {})


def test_a_closed_project_opens_no_port_unless_it_is_asked_to(
    street: Street, tmp_path: Path
) -> None:
    (tmp_path / "about.md").write_text("Ours.")
    about = "--about", tmp_path / "about.md", "--contact", "a@example.org"
    plain, asking = (street.machine(name, behind=street.router) for name in ("plain", "asking"))
    for machine, options in ((plain, ()), (asking, ("--upnp",))):
        machine.type("project", "new", "Lab", "--closed", *about, *options)
        machine.run()
    wait_until("the later one has its ports", lambda: len(street.daemon.mappings()) >= 2)
    assert {host for host, _ in street.daemon.mappings().values()} == {asking.host.ip}


@pytest.mark.long
def test_a_mapping_avoids_a_neighbours_port_is_renewed_and_outlives_a_reboot_of_the_router(
    street: Street,
) -> None:
    def mapper(name: str, bulk_port: int) -> tuple[str, subprocess.Popen[str]]:
        host = street.internet.host(name, behind=street.router)
        process = host.popen(
            [sys.executable, "-c", MAPPER, name, str(bulk_port)],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        street.stack.enter_context(process)
        street.stack.callback(process.kill)
        return host.ip, process

    daemon, public = street.daemon, f"/ip4/{street.router.ip}/tcp"
    one, first = mapper("one", 0)
    assert first.stdout.readline() == f"{public}/4741\n"
    two, second = mapper("two", 5000)
    assert second.stdout.readline() == f"{public}/4742\n"
    kept = {4742: (two, 4741), 5000: (two, 5000)}
    wait_until("both have their ports", lambda: daemon.mappings() == {4741: (one, 4741), **kept})
    expires = wait_until("the mapping has a lease", lambda: daemon.expiry(4742))
    wait_until("the lease is renewed", lambda: daemon.expiry(4742) > expires)
    first.stdin.close()
    wait_until("the first mapping is removed", lambda: daemon.mappings() == kept)
    daemon.stop()
    assert second.stdout.readline() == "None\n"
    daemon.start()
    assert second.stdout.readline() == f"{public}/4742\n"
    wait_until("the second is back", lambda: daemon.mappings() == kept)


@pytest.mark.long
def test_a_volunteer_that_peers_cannot_dial_maps_its_port_if_its_owner_allows(
    street: Street,
) -> None:
    first = street.machine("first")
    network = first.folder.with_name("network.toml")
    parameters = NetworkParameters("street", puzzle_bits=0)
    save_network(network, NetworkFile(parameters))
    first.type("init", "--profile", "bootstrap", "--network", network)
    entry = status(first.run())["addresses"][0]
    save_network(network, NetworkFile(parameters, (entry,)))
    machines = [street.machine(name, behind=street.router) for name in ("off", "old", "new")]
    for machine in machines:
        machine.type("init", "--profile", "volunteer", "--network", network, "--agree")
    off, old, new = machines
    config = off.folder / "node.toml"
    config.write_text("upnp = false\n" + config.read_text())
    answer = json.loads((old.folder / "agreement.json").read_text())
    del answer["upnp"]
    (old.folder / "agreement.json").write_text(json.dumps(answer))
    for node in (off.run(), old.run()):
        wait_until("it cannot be dialled", lambda: status(node)["reachable"] is False)  # noqa: B023
    node = new.run()
    wait_until("it can be dialled", lambda: status(node)["reachable"] and street.daemon.mappings())
    assert {host for host, _ in street.daemon.mappings().values()} == {new.host.ip}
    assert any(one.startswith(f"/ip4/{street.router.ip}/") for one in status(node)["told"])
