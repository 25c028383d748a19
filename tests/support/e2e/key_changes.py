"""A project whose owner changes its key."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.config.editing import set_keys
from p2pfleet.core.errors import P2pfleetError
from tests.compat.released import command
from tests.e2e import local
from tests.e2e.local import NodeProcess
from tests.ports import free_port
from tests.support.waiting import wait_until
from tests.tasks.tiny import WORDS


class Lab:
    """A project whose nodes and page listen only on loopback."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self.stack, self.port = folder, stack, free_port()
        self.place = ("--host", "127.0.0.1", "--port", self.port, "--page-port", free_port())
        self.model = local.affine_model(folder / "model.onnx")
        self.inputs = local.inputs(folder / "inputs", 4)
        (folder / "about.md").write_text("Which birds sing?")

    def start(self, *more: str) -> NodeProcess:
        texts = ("--about", self.folder / "about.md", "--contact", "b@example.org")
        made = self.own("owner", "new", "Birds", *texts, *more)
        self.link, self.recovery = made["link"], made["recovery_file"]
        command("project", "update", "--host", "127.0.0.1", "--data-dir", self.folder / "owner")
        return self.serve("owner")

    def own(self, name: str, *words: object) -> Any:
        where = ("--no-upnp", "--data-dir", self.folder / name)
        made = command("project", *words, *self.place, *where)
        listen = [f"/ip4/127.0.0.1/tcp/{self.port}"]
        set_keys(self.folder / name, {"listen": listen, "mdns": False, "page_listen": "127.0.0.1"})
        return made

    def serve(self, name: str) -> NodeProcess:
        node = self.run(name)
        wait_until("the page", lambda: "project page: listening" in node.log())
        return node

    def prepare(self, name: str, line: str = "slots = 1") -> Path:
        folder = self.folder / name
        folder.mkdir(mode=0o700)
        text = f'listen = ["/ip4/127.0.0.1/tcp/0"]\nmdns = false\nupnp = false\n{line}\n'
        (folder / "node.toml").write_text(f'{text}[energy]\nbased_on = "none"\n')
        return folder

    def join(self, name: str, link: str = "", line: str = "slots = 1") -> NodeProcess:
        command("join", link or self.link, "--agree", "--data-dir", self.prepare(name, line))
        node = self.run(name)
        wait_until(f"{name} has joined", lambda: status(node)["peers"] and status(node)["project"])
        return node

    def invite(self, owner: NodeProcess, *options: str) -> str:
        return str(
            command("network", "invite", *options, "--data-dir", owner.data_dir)["invitation"]
        )

    def run(self, name: str) -> NodeProcess:
        folder = self.folder / name
        return self.stack.enter_context(local.node(folder, "run", "--data-dir", folder))

    def submit(self, node: NodeProcess, quorum: int) -> str:
        inputs = list(map(str, self.inputs))
        job = node.client.call(
            "submit", model=str(self.model), inputs=inputs, name="a", quorum=quorum, own_cores=0
        )
        return str(job["job"])

    def computed(self, publisher: NodeProcess, *volunteers: Any) -> str:
        """Complete a job that needs all of ``volunteers``, and return its id."""
        before = [status(one)["executed"] for one in volunteers]
        job = self.submit(publisher, len(volunteers))
        assert local.finished(publisher.client, job)["state"] == "completed"
        assert all(status(one)["executed"] > n for one, n in zip(volunteers, before, strict=True))
        return job


def status(node: Any) -> Any:
    return getattr(node, "client", node).call("status")


def follow(key: str, owner: NodeProcess, *members: Any) -> None:
    """Wait until ``owner`` runs with ``key`` and has all ``members`` as its peers."""

    def met() -> bool:
        try:
            peers = {one["peer"] for one in owner.client.call("peers")}
            return status(owner)["peer"] == key and all(status(m)["peer"] in peers for m in members)
        except P2pfleetError:  # it restarts
            return False

    wait_until("the members have met the new key", met)


def open_lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lab]:
    monkeypatch.setattr("p2pfleet.node.project.owner.new_network.DEFAULT_BITS", 4)
    with ExitStack() as stack:
        yield Lab(tmp_path, stack)


TEXTS = [" ".join(words) for words in itertools.product(WORDS[5:], repeat=4)]
