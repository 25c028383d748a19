"""A publisher and a volunteer behind symmetric NAT, whose networks allow only port 443."""

from __future__ import annotations

import json
import re
from pathlib import Path

import numpy as np
import pytest
from onnx import TensorProto, helper, numpy_helper, save

from tests.e2e.hosted import NAME, Machine, hosted_internet, stop, wants_pebble
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.long, wants_pebble]

WIDTH, UNITS = 2048, 6


def write_job(folder: Path) -> np.ndarray:
    """Write a model of 16 MiB with its inputs, and return the right outputs."""
    random = np.random.default_rng(0).integers
    weights, rows = (random(-99, 99, (count, WIDTH), np.int32) for count in (WIDTH, UNITS))
    x, y = (helper.make_tensor_value_info(name, TensorProto.INT32, [1, WIDTH]) for name in "xy")
    product = helper.make_node("MatMul", ["x", "w"], ["y"])
    graph = helper.make_graph([product], "g", [x], [y], [numpy_helper.from_array(weights, "w")])
    opsets = [helper.make_opsetid("", 17)]
    save(helper.make_model(graph, opset_imports=opsets, ir_version=9), folder / "m.onnx")
    np.save(folder / "x.npy", rows)
    return rows @ weights


def ways(machine: Machine) -> list[str]:
    return sorted(one["address"] for one in machine.client.call("peers"))


def test_a_volunteer_computes_a_laptops_job_though_both_may_use_only_port_443(tmp_path: Path):
    with hosted_internet(tmp_path) as net:
        laptop, ana, server = net.machine("laptop"), net.machine("ana"), net.server()
        for one in (laptop, ana):
            one.allow_only(443)
        printed, link = net.new_project(laptop)
        host = net.host(server, printed)
        ana.fleet("join", link, "--agree")
        config = ana.folder / "node.toml"
        config.write_text(config.read_text().replace('based_on = "home"', 'based_on = "none"'))
        report = json.loads(ana.fleet("doctor", "--json", check=False).stdout)["checks"]
        (entry,) = (one for one in report if one["check"] == "bootstrap")
        assert (entry["level"], f"page https://{NAME}" in entry["seen"]) == ("ok", True)

        ana.start("run")
        wait_until("she has reached the host", lambda: ways(ana))
        stop(host)
        wait_until("she has noticed", lambda: not ways(ana))
        server.start("run")
        wait_until("she is back", lambda: ways(ana) and ways(server), 600)
        assert ways(ana)[0].startswith(f"/ip4/{server.host.ip}/tcp/443/tls/ws/")
        assert ways(server)[0].startswith(f"/ip4/{ana.host.public_ip}/tcp/0/ws/")
        assert re.search(rf"(?m)^route .* page https://{NAME}", ana.fleet("status").stdout)

        # The laptop runs no node: the command's own has to find the way.
        right, before = write_job(laptop.home), laptop.host.traffic().sent_bytes
        job = "m.onnx", "x.npy", "--split", "0:1", "--quorum", "1", "--own-cores", "0"
        laptop.fleet("submit", *job, "--wait-for-peers", "--output", "results")
        files = sorted((laptop.home / "results").rglob("*.npz"))
        assert np.array_equal(np.concatenate([np.load(one)["y"] for one in files]), right)
        assert ana.client.call("status")["executed"] == UNITS
        print(f"the laptop sent {(laptop.host.traffic().sent_bytes - before) / 2**20:.1f} MiB")

        laptop.start("run")
        wait_until("they meet", lambda: any("/p2p-circuit/" in one for one in ways(laptop)))
        assert server.client.call("status")["reachable"] is not False
