"""A back end that is only registered decides what a real node runs, offers and tells ``doctor``."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
import trio
from click.testing import CliRunner

from p2pfleet.cli.main import cli
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.events import JobUnavailable
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.needs import WEIGHTS, class_need
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.core.state.node.node import Node
from p2pfleet.node.app import RunningNode, open_node
from p2pfleet.ports.sandbox import SandboxReport
from p2pfleet.sandbox import selector
from p2pfleet.sandbox.pool import LINUX
from tests.support.waiting import until

from . import models
from .guarded import guarded
from .toy_backend import TOY

NETWORK = NetworkFile(NetworkParameters("testnet-toy", testnet=True))


def config(folder: Path, bootstrap: tuple[str, ...] = (), **settings: Any) -> NodeConfig:
    return NodeConfig(folder, NETWORK, ("/ip4/127.0.0.1/tcp/0",), bootstrap, **settings)


async def submit(publisher: RunningNode, folder: Path, model: bytes, **terms: Any) -> str:
    await trio.Path(folder).mkdir()
    (folder / "model.onnx").write_bytes(model)
    np.save(folder / "x.npy", np.arange(12, dtype=np.float32))
    files = {"model": str(folder / "model.onnx"), "inputs": [str(folder / "x.npy")]}
    view = await publisher.call("submit", **files, name=folder.name, split="0:4", quorum=1, **terms)
    return str(view["job"])


@pytest.mark.e2e
@guarded()
async def test_a_node_with_the_toy_completes_a_job_and_skips_what_it_does_not_accept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusals: list[str] = []
    handle = Node.handle

    def noting(node: Node, event: Any, now: Any) -> Any:
        if isinstance(event, JobUnavailable) and event.final:
            refusals.append(event.reason)
        return handle(node, event, now)

    monkeypatch.setattr(Node, "handle", noting)
    async with open_node(config(tmp_path / "p", roles=("publisher",), slots=0)) as publisher:
        monkeypatch.setattr(selector, "BACKENDS", [TOY, *selector.BACKENDS])
        trusting = config(
            tmp_path / "v",
            roles=("volunteer",),
            slots=1,
            bootstrap=publisher.addresses[:1],
            trusted_publishers=(publisher.peer,),
        )
        async with open_node(trusting) as volunteer:
            members = publisher.job_service.driver.node.membership
            await until(members.candidates)

            plain = await submit(publisher, tmp_path / "plain", models.doubling())
            while (view := await publisher.call("job", job=plain))["state"] == "active":  # noqa: ASYNC110
                await trio.sleep(0.05)
            assert (view["state"], view["settled"]) == ("completed", 3)

            contrib = await submit(publisher, tmp_path / "contrib", models.gelu())
            await until(lambda: len(refusals) == 1)
            await submit(publisher, tmp_path / "exact", models.doubling(), tolerance=False, audit=0)
            await until(lambda: len(refusals) == 2)
            assert "needs contrib_ops, which the toy back end" in refusals[0]
            assert "compared exactly, which the toy back end" in refusals[1]
            await until(lambda: volunteer.peer in members.offers)
            assert members.offers[volunteer.peer][1].accepts == ("batches", "full_optimization")
            assert (await publisher.call("job", job=contrib))["settled"] == 0
            status = await volunteer.call("status")
            assert status["executed"] > 0
            assert status["sandbox"]["backend"]["name"] == "toy"


def test_doctor_names_the_back_end_and_what_it_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(selector, "BACKENDS", [TOY, *selector.BACKENDS])
    result = CliRunner().invoke(cli, ["doctor", "--json", "--data-dir", str(tmp_path)])
    found = {one["check"]: one for one in json.loads(result.stdout)["checks"]}

    assert "grade C: It confines nothing." in found["sandbox"]["seen"]
    assert found["back end"]["level"] == "warning"
    for told in (TOY.engine, "generation", "exact comparison", "memory limit: not enforced"):
        assert told in found["back end"]["seen"]


def test_the_native_back_ends_offer_what_the_releases_offer() -> None:
    released = ("batches", "drafts", "full_optimization", "generation", "many_tensors", "weights")
    released += ("unit_decoding",)
    released += ("prompt_batches", "masks", "long_rope", "few_logits")  # after 0.3.0
    released += ("masks_2",)  # after 0.4.0
    released += ("in_place", "states", "float_products", "unfused")  # after 0.5.0
    released += ("pictures",)  # after 0.6.0
    released += ("sources",)  # after 0.7.0
    reviewed = ("contrib_ops", "state_ops")
    own = class_need(bytes(32))
    for backend in selector.BACKENDS:
        offered = (*released, "one_copy") if backend is LINUX else released
        report = SandboxReport(Capability("A", bytes(32), "1.32.0"), (), "", "", backend)
        assert report.accepts(False) == tuple(sorted((*offered, own)))
        assert set(report.accepts(None)) == {*offered, own, *reviewed}
        assert set(report.accepts(True)) == {*offered, own, *reviewed, "all_contrib_ops"}
        older = msgspec.structs.replace(report, capability=Capability("A", b"", "1.31.9"))
        assert {*older.accepts(False), WEIGHTS} == set(offered) != set(older.accepts(False))
        assert set(older.accepts(None)) == {*older.accepts(False), "contrib_ops"}
        assert backend.refusal([*released, "class 00", "unknown"], exact=True) == ""
    assert selector.BACKENDS[0] is LINUX
