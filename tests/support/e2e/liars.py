"""Run a task's command on volunteers of two numeric classes and a liar."""

from __future__ import annotations

import csv
import os
import subprocess
import sys
from contextlib import closing

from p2pfleet.local.fork_server import ForkServer
from tests.e2e import local
from tests.support.e2e.masked_nodes import CHECKOUT, MaskedNode, masked_network
from tests.support.waiting import wait_until


def table(path):
    return list(csv.DictReader(path.read_text("utf-8-sig").splitlines()))


def outputs_on(package, files):
    """Return each unit's output bundle, as computed with the onnxruntime in ``package``."""
    program = (
        "import sys, pathlib; from tests.sound.tiny import LoadedModel, read_bundles\n"
        "model, inputs = map(pathlib.Path, sys.argv[1:]); run = LoadedModel(model).model.run\n"
        "for _, one in read_bundles(inputs): print(bytes(run(memoryview(one), 2**30)).hex())"
    )
    command = [sys.executable, "-c", program, files.model, files.inputs]
    variables = os.environ | {"PYTHONPATH": f"{package}:{CHECKOUT}"}
    printed = subprocess.check_output(command, env=variables, text=True)
    return list(map(bytes.fromhex, printed.split()))


def with_a_liar(folder, packages, words, results):
    """Check that the honest volunteers vote, only the liar is penalised, and ``results`` verify."""
    with masked_network(folder, packages, each=1) as network, closing(ForkServer()) as starter:
        honest, (_, second) = network.classes(), network.volunteers
        assert len(set(honest.values())) == 2
        liar = MaskedNode(folder / "liar", folder / "network.toml", packages["native"])
        liar._arguments.append("--liar")
        liar.begin(starter)
        where = "--data-dir", network.owner.data_dir
        command = [*local.COMMAND, *words, *where, "--own-cores", "0", "--quorum", "2"]

        def lies():
            return liar.client.call("status")["executed"]

        try:
            wait_until("the liar has joined", lambda: len(network.classes()) == 3)
            second.client.call("pause")  # so that the quorum needs the liar
            with subprocess.Popen(command) as process:
                try:
                    wait_until("a lie", lambda: process.poll() or lies(), 300)
                    second.client.call("resume")
                    assert process.wait(600) == 0
                finally:
                    process.kill()
            (job,) = local.own_jobs(network.owner.client)
            assert (job["state"], job["failed"]) == ("completed", 0)
            assert network.voters(job) >= honest.keys()
            caught = {peer for peer, count in network.contradicted().items() if count}
            assert caught == {liar.client.call("ping")["peer"]}
        finally:
            liar.stop()
        assert local.document("verify", results, *where)["problems"] == []
