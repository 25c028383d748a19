"""Rooms of real volunteers behind one NAT, in network namespaces."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path

import pytest

from p2pfleet.config.editing import set_keys
from tests.e2e.hosted import Machine, hosted_internet, stop, wants_pebble
from tests.reuse.commands import assert_right, vectors
from tests.support.waiting import wait_until
from tests.tasks import tiny

pytestmark = [pytest.mark.e2e, pytest.mark.long, wants_pebble, pytest.mark.timeout(1800)]

TEXTS = [" ".join(words) for words in product(tiny.WORDS[5:10], repeat=6)]
FLOOD = """
import contextlib, sys, msgspec, trio
sys.path.insert(0, sys.argv[1])
from tests.adapters.network.harness import QUICK, node
config = msgspec.structs.replace(
    QUICK.patient(5), mdns=False, target_peers=1, retry_max_s=10, lookup_first_s=3600,
    events=10**6, announce=("/ip4/127.0.0.1/tcp/1",),
)
async def main():
    async with contextlib.AsyncExitStack() as stack:
        for number in range(80):
            await stack.enter_async_context(node(number, (sys.argv[2],), config=config))
        await trio.sleep_forever()
trio.run(main)
"""


def status(machine):
    return machine.client.call("status")


def enrol(machine, link, **keys):
    machine.fleet("join", link, "--agree", "--no-start")
    file = machine.folder / "node.toml"
    file.write_text(file.read_text().replace('based_on = "home"', 'based_on = "none"'))
    # All share this machine's cores.
    set_keys(machine.folder, {"slots": 1, "timeout_multiplier": 5, "upnp": False, **keys})


def boot_room(net, size, link):
    """Start the machines at once. Four neighbours are all the peers that each one asks for."""
    router = net.internet.router("room", "symmetric")
    room = [Machine(net, net.internet.host(f"pc{n}", behind=router)) for n in range(size)]
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(lambda one: enrol(one, link, peers=4), room))
    for one in room:
        one.spawn("p2pfleet", "run")
    wait_until("all run", lambda: all(one.client.alive() for one in room), 600)
    return room


def connected(entry, machines):
    """Wait until all ``machines`` are peers of ``entry`` at the same time."""
    ids = {status(one)["peer"] for one in machines}
    peers = lambda: {one["peer"] for one in entry.client.call("peers")}  # noqa: E731
    wait_until("all are connected", lambda: ids <= peers(), 300)


def embed(publisher, room, *options):
    """Run a task on the volunteers, and return how many machines of the room took part."""
    tiny.text_model(publisher.home / "model")
    (publisher.home / "in.txt").write_text("\n".join(TEXTS))
    publisher.fleet(
        "embed", "model", "in.txt", "--output", "out.parquet", "--own-cores", 0, "--batch", 1,
        "--wait-for-peers", *options,
    )  # fmt: skip
    assert_right(vectors(publisher.home / "out.parquet"), TEXTS)
    executed = [status(one)["executed"] for one in room]
    print(f"items by machine: {executed}")
    checked = json.loads(publisher.fleet("verify", "out.parquet", "--json", check=False).stdout)
    assert checked["basis"]["rows"]["own"] == 0
    assert sum(executed) >= checked["units"]
    return sum(map(bool, executed))


def test_twenty_reach_an_open_projects_host_and_a_flood_leaves_room_for_another(tmp_path):
    with hosted_internet(tmp_path, puzzle_bits=2) as net:
        laptop, server = net.machine("laptop"), net.server()
        printed, link = net.new_project(laptop)
        net.set_up(server, printed)
        set_keys(server.folder, {"places": 48})
        server.start("run")
        wait_until("the page answers", server.certificate)
        room = boot_room(net, 20, link)
        connected(server, room)
        assert embed(laptop, room) > 8

        address = f"/ip4/{server.host.ip}/tcp/4741/p2p/{status(server)['peer']}"
        net.machine("flood").spawn(sys.executable, "-c", FLOOD, Path(__file__).parents[3], address)
        wait_until("the host is full", lambda: "is full, with 48" in server.notices(), 300)
        elsewhere = net.machine("elsewhere")
        enrol(elsewhere, link)
        elsewhere.start("run")
        connected(server, [*room, elsewhere])
        assert "refuses this node" not in elsewhere.log()


def test_fifty_members_reach_the_owners_node_and_compute_a_private_task(tmp_path):
    with hosted_internet(tmp_path, puzzle_bits=2) as net:
        owner = net.server()
        (owner.home / "about.md").write_text("We code interviews.")
        owner.fleet(
            "project", "new", "Lab", "--about", "about.md", "--contact", "me@example.org",
            "--no-upnp", "--closed",
        )  # fmt: skip
        running = owner.start("run")
        wait_until("the page answers", lambda: "project page: listening" in owner.log())
        link = owner.fleet("network", "invite", "--uses", 50).stdout.strip()
        room = boot_room(net, 50, link)
        connected(owner, room)
        # The owner cannot dial into the room, so its machines have to come back.
        stop(running)
        owner.start("run")
        connected(owner, room)
        assert embed(owner, room, "--private") > 8
