"""Run ``generate`` on volunteers of two numeric classes and a cheat."""

from __future__ import annotations

import json
import subprocess
from contextlib import contextmanager

from tests.e2e import local
from tests.e2e.small_network import small_network
from tests.generation.networks import volunteer
from tests.masked_cpus.package import build
from tests.support.generation.jobs import paused, penalised
from tests.support.waiting import wait_until


@contextmanager
def two_classes_and_a_cheat(folder, older_cpu, **keys):
    with small_network(folder / "net") as net:
        volunteer(net, package=build("native", folder / "native"), **keys)
        volunteer(net, package=older_cpu, **keys)
        volunteer(net, "cheat", **keys)
        yield net


def with_a_cheat(net, cheat, *words):
    """Run ``generate`` until the cheat has answered alone, and then with all; return its rows."""
    (*honest, crook), before = net.volunteers, net.records()
    out, where = net.folder / f"{cheat}.jsonl", ("--data-dir", net.owner.data_dir)
    terms = "--own-cores", "0", "--quorum", "2", "--model-class", cheat, "--anew"

    def executed():
        return crook.client.call("status")["executed"]

    done = executed()
    with subprocess.Popen(
        [*local.COMMAND, "generate", *words, *where, *terms, "--output", out]
    ) as run:
        try:
            with paused(*honest):
                wait_until("a lie", lambda: run.poll() or executed() > done, 300)
            assert run.wait(900) == 0
        finally:
            run.kill()
    assert penalised(net, before) == [crook]
    assert local.document("verify", out, *where)["problems"] == []
    return list(map(json.loads, out.read_text("utf-8").splitlines()))
