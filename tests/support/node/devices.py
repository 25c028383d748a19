"""Nodes in this process, with paired tabs."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import numpy as np
import trio

from p2pfleet.config.node_file import NodeConfig, load_config
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.node.app import RunningNode, open_node
from p2pfleet.node.data_dir import join_network
from tests.adapters.browser.scripted_tab import ScriptedTab, onnx_compute
from tests.e2e.local import affine_model
from tests.support.waiting import until

NETWORK = NetworkFile(NetworkParameters("testnet-devices", testnet=True))


def config(folder: Path, *bootstrap: str, slots: int = 1, **settings: Any) -> NodeConfig:
    roles = ("volunteer",) if slots else ("publisher",)
    listen = ("/ip4/127.0.0.1/tcp/0",)
    return NodeConfig(folder, NETWORK, listen, bootstrap, roles, slots, mdns=False, **settings)


def place_of(url: str) -> tuple[str, int]:
    return urlsplit(url).hostname, urlsplit(url).port


async def paired(node: RunningNode, nursery: trio.Nursery, compute: Any = None) -> ScriptedTab:
    made = await node.call("device_pair")
    tab = ScriptedTab(place_of(made["url"]), compute or onnx_compute(), secret=made["code"])
    nursery.start_soon(tab.run)
    await until(lambda: tab.secret != made["code"])
    return tab


@asynccontextmanager
async def two_nodes(folder: Path, **settings: Any) -> AsyncIterator[tuple[Any, Any, trio.Nursery]]:
    async with (
        open_node(config(folder / "p", slots=0)) as publisher,
        open_node(config(folder / "v", publisher.addresses[0], **settings)) as volunteer,
        trio.open_nursery() as nursery,
    ):
        await until(publisher.job_service.driver.node.membership.candidates)
        yield publisher, volunteer, nursery
        nursery.cancel_scope.cancel()


async def submit(publisher: RunningNode, folder: Path, **terms: Any) -> str:
    np.save(folder / "x.npy", np.random.default_rng(1).standard_normal((48, 16), np.float32))
    files = {"model": str(affine_model(folder / "m.onnx")), "inputs": [str(folder / "x.npy")]}
    return str(
        (await publisher.call("submit", **files, name="a", split="0:2", **{"quorum": 1} | terms))[
            "job"
        ]
    )


async def completes(publisher: RunningNode, job: str) -> None:
    while (view := await publisher.call("job", job=job))["state"] == "active":  # noqa: ASYNC110
        await trio.sleep(0.05)
    assert (view["state"], view["settled"], view["failed"]) == ("completed", 24, 0)
    assert [one["contradicted"] for one in await publisher.call("reputation")] == [0]


def loaded(folder: Path, text: str) -> NodeConfig:
    join_network(folder, NETWORK)
    (folder / "node.toml").write_text(text)
    return load_config(None, data_dir=folder)
