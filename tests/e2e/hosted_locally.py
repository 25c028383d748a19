"""A project with hosts on loopback, made by the command line. Its keys need no puzzle."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import onnxruntime

from tests.e2e.local import COMMAND, NodeProcess, document, p2pfleet
from tests.ports import free_port
from tests.support.waiting import wait_until

LOOPBACK = "/ip4/127.0.0.1/tcp/0"


def configure(folder: Path, **keys) -> None:
    """Keep a node on loopback and always working, and set these keys of its node.toml."""
    file = folder / "node.toml"
    text = file.read_text().replace('based_on = "home"', 'based_on = "none"')
    text = re.sub(r"/ip4/0\.0\.0\.0/", "/ip4/127.0.0.1/", re.sub(r', "/ip6/[^"]*"', "", text))
    keys = {"mdns": "false", "upnp": "false", **keys}
    if not re.search(r"(?m)^listen =", text):
        keys["listen"] = f'["{LOOPBACK}"]'
    text = re.sub(rf"(?m)^({'|'.join(keys)}) =.*", "", text)
    file.write_text("".join(f"{key} = {value}\n" for key, value in keys.items()) + text)


class LocalProject(ExitStack):
    """The owner's ``laptop``, whose node runs only during its commands, and running ``hosts``."""

    def __init__(self, folder: Path, hosts: int = 1, closed: bool = False, **host_keys) -> None:
        super().__init__()
        self.folder, self.laptop = folder, folder / "laptop"
        self._count, self._closed, self._host_keys = hosts, closed, host_keys
        self.hosts: list[NodeProcess] = []
        self._places = {}

    def __enter__(self) -> LocalProject:
        (self.folder / "about.md").write_text("We sort bird calls.")
        network = self.folder / "network.toml"
        self.owner(
            "network", "create", network, "--name", "birds", "--owned", "--puzzle-bits", "0",
            "--votes-a-subnet", "0", *["--closed"] * self._closed,
        )  # fmt: skip
        self.owner("init", "--profile", "publisher", "--network", network)
        configure(self.laptop)
        described = ("--about", self.folder / "about.md", "--contact", "a@example.org")
        with ExitStack() as stack:
            stack.push(self.__exit__)
            for number in range(self._count):
                self._add_host(self.folder / f"host-{number}", described)
            stack.pop_all()
        return self

    def _add_host(self, folder: Path, described) -> None:
        page, port, bulk = (str(free_port()) for _ in range(3))
        where = ("--add-host", f"http://127.0.0.1:{page}", "--add-host-port", port)
        self._set_up(folder, *described, *where, bulk=bulk)
        self._places[folder] = where, bulk
        self.hosts.append(self.run(folder))

    def replace_key(self, host: NodeProcess) -> None:
        """Give a host a new key. It is off meanwhile, so the laptop collects nothing from it."""
        where, bulk = self._places[host.data_dir]
        host.stop()
        self._set_up(host.data_dir, *where, bulk=bulk)
        host.start()

    def _set_up(self, folder: Path, *update, bulk: str) -> None:
        made = self.owner("project", "update", *update)
        self.link, server = made["link"], made["server"]
        options = ["--data-dir", folder, "--no-service", "--no-visitors", "--bulk-port", bulk]
        done = subprocess.run(
            [*COMMAND, *shlex.split(server["command"])[1:], *options],
            input=server["key"] + "\n", capture_output=True, text=True, timeout=180, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        configure(folder, **self._host_keys)

    def owner(self, *arguments, timeout_s: float = 180):
        """Run a command on the laptop, and return its JSON."""
        done = p2pfleet(*arguments, "--json", "--data-dir", self.laptop, timeout_s=timeout_s)
        assert done.returncode == 0, f"{arguments[:3]}: {done.stdout}{done.stderr}"
        return json.loads(done.stdout)

    def run(self, folder: Path) -> NodeProcess:
        node = NodeProcess(folder, "run", "--data-dir", folder)
        self.callback(node.stop)
        node.start()
        return node

    def join(self, name: str, *options: str, **keys) -> Path:
        """Join by the link or an invitation, and return the new data folder."""
        folder = self.folder / name
        source = self.laptop / "project.json"
        if self._closed:
            source = self.folder / f"{name}.invitation"
            self.owner("network", "invite", "--name", name, "--output", source)
        document("join", source, *(options or ["--agree"]), "--data-dir", folder)
        configure(folder, **keys)
        return folder

    def volunteer(self, name: str, **keys) -> NodeProcess:
        node = self.run(self.join(name, **{"slots": 1, **keys}))
        wait_until(f"{name} has a peer", lambda: node.client.call("status")["peers"])
        return node


def executed(node: NodeProcess) -> int:
    return node.client.call("status")["executed"]


def blobs_of(node: NodeProcess) -> list[Path]:
    return [one for one in (node.data_dir / "packs" / "blobs").rglob("*") if one.is_file()]


def assert_right(results: Path, model: Path, files: list[Path]) -> None:
    """Compare a job's .npz of results with plain ONNX Runtime."""
    session = onnxruntime.InferenceSession(model)
    expected = [session.run(None, dict(np.load(file)))[0] for file in files]
    np.testing.assert_allclose(
        np.load(results)["y"].reshape(-1), np.concatenate(expected).reshape(-1), atol=1e-5
    )
