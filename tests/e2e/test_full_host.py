"""The owner gets into a host with its usual limits, whose places 400 members compete for."""

import pytest
import trio
from msgspec.structs import replace

from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.core.model.ids import parse_peer
from p2pfleet.node.data_dir import remembered_network
from tests.adapters.network.harness import node
from tests.e2e.hosted_locally import LocalProject, assert_right, executed
from tests.support.e2e.hosted_jobs import UNITS, job_files
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(900)]

MEMBERS, PLACES = 400, NetworkConfig().for_host().max_peers
IDLE = replace(NetworkConfig(), max_peers=1, spare_peers=0, target_peers=1, mdns=False, relay="off")
"""A member connects only to the host and reads its messages, but never answers one."""


def test_the_owner_restarts_and_completes_a_job(tmp_path):
    model, files = job_files(tmp_path)
    members = []

    async def member(number, task_status):
        async with node(number, addresses, config=IDLE, network=network.id) as one:
            members.append(one)
            task_status.started()
            async for _ in one.events:
                pass

    def placed():
        return sum(peer.peer.hex() == key for one in members for peer in one.peers())

    def owner():
        wait_until("the host is full", lambda: placed() >= PLACES - 3, 300)
        laptop.stop()
        wait_until("a member has the owner's place", lambda: placed() >= PLACES - 2, 300)
        options = "--batch", "1", "--detach"
        made = project.owner("submit", model, *files, *options)["job"]
        assert made["custody"]["hosted"]
        for one in volunteers:
            one.client.call("resume")
        project.owner("job", "results", made["id"], "--output", tmp_path / "out.npz", timeout_s=400)
        assert placed() >= PLACES - 5

    async def main():
        async with trio.open_nursery() as nursery:
            for number in range(MEMBERS):
                await nursery.start(member, number)
            await trio.to_thread.run_sync(owner)
            nursery.cancel_scope.cancel()

    with LocalProject(tmp_path, places=PLACES) as project:
        network, status = remembered_network(project.laptop), project.hosts[0].client.call("status")
        addresses, key = tuple(status["addresses"]), parse_peer(status["peer"]).hex()
        laptop = project.run(project.laptop)
        volunteers = [project.volunteer(name) for name in ("ann", "bob")]
        for one in volunteers:  # so that the job cannot end without the host
            one.client.call("pause")
        trio.run(main)
        assert_right(tmp_path / "out.npz", model, files)
        assert sum(map(executed, volunteers)) >= UNITS
