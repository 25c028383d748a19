"""Trust and the GPU are turned on and off while a node without a native sandbox runs."""

# ruff: noqa: F811
from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import peer_text
from p2pfleet.node import abilities
from p2pfleet.node.app import open_node
from p2pfleet.node.data_dir import join_network
from p2pfleet.node.project.description import put_project
from p2pfleet.node.project.description.trust_file import read_trust, write_trust
from tests.core.samples import BOB
from tests.sandbox.guarded import guarded
from tests.support.node.devices import NETWORK, completes, config, submit
from tests.support.node.own_browser import leave_linux  # noqa: F401
from tests.support.waiting import until

from .trusting import Owner

pytestmark = pytest.mark.e2e


@guarded()
async def test_trust_joins_a_refused_job_and_ends_with_its_children(tmp_path, leave_linux) -> None:
    owner, folder = Owner(tmp_path / "p"), tmp_path / "v"
    key = peer_text(owner.peer)
    join_network(folder, owner.network)
    put_project(folder, owner.project, None)
    async with open_node(replace(config(owner.folder, slots=0), network=owner.network)) as lab:
        unconfined = leave_linux()
        theirs = replace(config(folder, lab.addresses[0]), network=owner.network)
        async with open_node(theirs) as volunteer:
            machine, core = volunteer.machine, volunteer.job_service.driver.node
            job = await submit(lab, tmp_path, tolerance=False, audit=0)
            await until(lambda: core.registry.refused)
            with pytest.raises(P2pfleetError, match="not one of the project's publishers"):
                await volunteer.call("trust", peers=[key, peer_text(BOB)])
            assert not unconfined

            await volunteer.call("trust", peers=[key])
            await completes(lab, job)
            await until(lambda: not core.jobs)
            assert (bool(unconfined), len(machine.workers._idle)) == (True, 1)
            assert "no sandbox" in (await volunteer.call("status"))["sandbox"]["reason"]
            await volunteer.call("choose", reset=True)
            assert (machine.workers._idle, core.consent.native) == ([], ())
            assert not machine.sandbox_of(owner.peer).executes

            await volunteer.call("trust", peers=[key])
            owner.lists(BOB)
            await lab.call("reload_network")
            await until(lambda: not machine.trusts(owner.peer))
            owner.lists(owner.peer, BOB)
            await lab.call("reload_network")
            await until(lambda: core.consent.lists(owner.peer))
            await machine.apply_backend()
            assert (machine.trusted, read_trust(folder)) == (set(), set())

        write_trust(folder, {owner.peer})
        async with open_node(theirs) as volunteer:
            found = (await volunteer.call("status"))["abilities"]["trust"]
            assert (found["trusted"], found["untrusted"]) == ([key], [peer_text(BOB)])


@guarded()
async def test_linux_ignores_trust_and_saves_the_gpu(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(abilities, "browser_obstacle", lambda _: None)
    join_network(tmp_path, NETWORK)
    write_trust(tmp_path, {BOB})
    async with open_node(config(tmp_path)) as node:
        assert not node.machine.trusts(BOB)
        for on in (True, False):
            assert "restart" in (await node.call("configure", gpu=on))["warnings"][-1]
            assert load_config(None, data_dir=tmp_path).devices.gpu == on
        node.machine.config = replace(node.machine.config, gpu_flag=True)
        with pytest.raises(P2pfleetError, match="started with --gpu"):
            await node.call("configure", gpu=False)
