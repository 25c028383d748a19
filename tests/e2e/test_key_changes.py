"""A project's key is replaced, and recovered after a theft, among real nodes on loopback."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.config.editing import set_keys
from p2pfleet.config.network_file import load_network
from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.wire.messages import SEQUENCE_MAX
from p2pfleet.node.project.description import sign_project
from p2pfleet.node.project.owner.records import folder_key
from tests.compat.released import command
from tests.e2e import local
from tests.e2e.local import NodeProcess, wait_until
from tests.ports import free_port

pytestmark = pytest.mark.e2e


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
    monkeypatch.setattr("p2pfleet.node.project.owner.description.DEFAULT_BITS", 4)
    with ExitStack() as stack:
        yield Lab(tmp_path, stack)


lab = pytest.fixture(open_lab, name="lab")


def test_the_recovery_key_takes_the_project_back_also_for_a_member_that_was_offline(
    lab: Lab,
) -> None:
    owner = lab.start()
    online, offline = lab.join("online"), lab.join("offline")
    thief = lab.join("thief", line='roles = ["publisher"]')
    wait_until("all have met", lambda: status(thief)["peers"] == 3)
    command("pause", "--data-dir", offline.data_dir)
    offline.stop()
    owner.stop()

    parameters = load_network(owner.data_dir / "network.toml").parameters
    stolen, own = folder_key(owner.data_dir), folder_key(thief.data_dir).peer
    fields = {"publishers": [own], "page": "http://127.0.0.1:9", "addresses": ()}
    sign_project(thief.data_dir, parameters, stolen, SEQUENCE_MAX, **fields)
    thief.client.call("reload_network")
    wait_until("the theft", lambda: status(online)["project"]["sequence"] == SEQUENCE_MAX)
    lab.computed(thief, online)
    command("pause", "--data-dir", online.data_dir)
    thiefs = lab.submit(thief, 1)

    # The new machine knows no member, and no member knows its key.
    key = lab.own("new", "recover", lab.link, "--recovery-file", lab.recovery)["owner"]
    new = lab.serve("new")
    offline.start()
    follow(key, new, online, offline)
    for member in (online, offline):
        project = status(member)["project"]
        assert (project["link"], project["publishers"]) == (lab.link, [key])
        shown = local.p2pfleet("status", "--data-dir", member.data_dir).stdout
        assert f"by the recovery key; now {key}" in shown
        command("resume", "--data-dir", member.data_dir)
    lab.computed(new, online, offline)
    job = thief.client.call("job", job=thiefs)
    assert (job["state"], job["open"], job["running"]) == ("active", job["units"], 0)


def test_a_closed_project_keeps_its_members_through_a_replacement(lab: Lab) -> None:
    owner = lab.start("--closed")
    online, offline = lab.join("online", lab.invite(owner)), lab.join("offline", lab.invite(owner))
    offline.stop()
    done = lab.computed(owner, online)
    command("pause", "--data-dir", online.data_dir)
    lab.submit(owner, 1)
    where = ("--data-dir", owner.data_dir)
    refused = local.p2pfleet("project", "replace-key", *where)
    assert (refused.returncode, "--abandon-jobs" in refused.stderr) == (2, True)

    key = command("project", "replace-key", "--abandon-jobs", *where)["owner"]
    follow(key, owner, online)
    assert owner.client.call("reputation"), "the volunteers' records stay"
    online.stop()
    offline.start()  # only the page can tell it
    follow(key, owner, offline)
    lab.computed(owner, offline, lab.join("newcomer", lab.invite(owner)))
    (archive,) = owner.data_dir.glob("identity-*")
    assert not load_config(None, data_dir=archive).mdns
    local.document("job", "results", done, "--output", lab.folder / "out", "--data-dir", archive)


@pytest.mark.long
def test_recovery_on_a_running_node_drops_whom_the_thief_invited(lab: Lab) -> None:
    owner, thief = lab.start("--closed"), lab.prepare("thief")
    for name in ("identity.key", "network.toml"):
        shutil.copy(owner.data_dir / name, thief)
    addresses = status(owner)["project"]["addresses"]
    command("network", "add-bootstrap", thief / "network.toml", *addresses)
    forged = command("network", "invite", "--data-dir", thief)["invitation"]
    member, accomplice = lab.join("member", lab.invite(owner)), lab.join("accomplice", forged)
    wait_until("all have met", lambda: status(member)["peers"] == 2)

    where = ("--recovery-file", lab.recovery, "--data-dir", owner.data_dir)
    key = command("project", "recover", lab.link, *where)["owner"]
    follow(key, owner, member)
    lab.computed(owner, member)

    def known(node: NodeProcess) -> set[str]:
        return {one["peer"] for one in node.client.call("members") if one["admitted"]}

    wait_until("the new list", lambda: known(member) == known(owner))
    assert known(owner) == {key, status(member)["peer"]}
    assert status(accomplice)["executed"] == 0
