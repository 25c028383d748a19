"""The owner's address changes, and a member behind NAT finds the project again by its page."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.node.project.description import read_project
from p2pfleet.node.project.folders import project_folders
from p2pfleet.testnet.netns import Host, Internet
from tests.compat.released import command, text_of
from tests.e2e.hosts import wants_hosts
from tests.e2e.local import COMMAND, NodeProcess
from tests.support.node.project import signed
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, wants_hosts]


class World:
    """An owner with a public address, a web host, and a member behind a router. No UPnP or LAN."""

    def __init__(self, folder: Path, internet: Internet, stack: ExitStack) -> None:
        self.folder, self.stack, self.site = folder, stack, folder / "site"
        self.lab, self.web = internet.host("lab"), internet.host("web")
        self.home = internet.host("home", behind=internet.router("router", "symmetric"))
        self.owner, self.member = self.node(self.lab), self.node(self.home)
        (folder / "about.md").write_text("Which birds sing?")

    def node(self, host: Host) -> NodeProcess:
        folder = self.folder / host.name
        node = NodeProcess(folder, "run", "--data-dir", folder)
        node._arguments = host.command(node._arguments)
        self.stack.callback(node.stop)
        return node

    def new(self, static: bool = True) -> str:
        """Make a project whose page is on the web host, or else on the owner's machine."""
        words = ["--about", self.folder / "about.md", "--contact", "b@example.org", "--no-upnp"]
        words += ["--page", f"http://{self.web.ip}:8000"] * static
        with self.lab.inside():
            link = command("project", "new", "Birds", *words, "--data-dir", self.owner.data_dir)[
                "link"
            ]
        if static:
            self.export()
            serve = [sys.executable, "-m", "http.server", "-b", self.web.ip, "-d", self.site]
            self.stack.callback(self.stack.enter_context(self.web.popen(serve)).terminate)
        return str(link)

    def export(self) -> None:
        command("project", "export", self.site, "--data-dir", self.owner.data_dir)

    def at_home(self, *words: str) -> Any:
        line = [*COMMAND, *words, "--data-dir", self.member.data_dir]
        return self.home.run(line, capture_output=True, text=True)

    def join(self, link: str) -> None:
        def joined() -> bool:
            done = self.at_home("join", link, "--agree")
            assert not done.returncode or "cannot be fetched" in done.stderr, done.stderr
            return not done.returncode

        wait_until("the page answers", joined)

    def met(self, patience_s: float = 180) -> None:
        """Wait until the member is connected to the owner at its present address."""

        def there() -> bool:
            return any(
                f"/{self.lab.ip}/" in one["address"] for one in self.member.client.call("peers")
            )

        wait_until("the member has found the owner", there, patience_s)

    def signed(self) -> None:
        def lists() -> bool:
            return f"/{self.lab.ip}/" in "".join(read_project(self.owner.data_dir).addresses)

        wait_until("the owner has signed its address", lists)


def notices(node: NodeProcess) -> list[str]:
    return [one["kind"] for one in node.client.call("status")["project_notices"]]


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr("p2pfleet.node.project.owner.new_network.DEFAULT_BITS", 4)
    with Internet() as internet, ExitStack() as stack:
        yield World(tmp_path, internet, stack)


def test_a_member_that_joined_without_an_address_finds_the_owner(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pfleet.node.project.owner.hosting.listed", lambda *_: ())
    monkeypatch.setattr("p2pfleet.node.project.description.files.__version__", "99.0.0")
    link = world.new()
    world.owner.start()
    signed(world.folder, page=f"http://{world.web.ip}:8000/other")
    world.join(str(world.folder / "project.json"))  # so that ours is the machine's second project
    world.join(link)
    world.member.client = ControlClient(project_folders(world.member.data_dir)[1])
    world.member.start()
    assert world.member.client.call("status")["project"]["addresses"] == []
    said = text_of("status", "--data-dir", world.member.data_dir)
    assert "'Birds' runs p2pfleet 99.0.0" in said
    world.signed()
    world.export()
    world.met()
    left = world.member.client.call("status")["project_notices"]
    assert {one["project"] for one in left} == {"a"}


@pytest.mark.long
def test_a_running_member_follows_a_running_owner(world: World, latency: Any) -> None:
    world.join(world.new())
    world.owner.start()
    world.member.start()
    world.met()
    since = time.monotonic()
    world.lab.renumber()  # the connection is not closed; it falls silent
    wait_until("the owner is told to export", lambda: notices(world.owner) == ["export"])
    print(f"the owner is told after {time.monotonic() - since:.0f} s")
    world.export()
    world.met()
    print(f"the member is back after {time.monotonic() - since:.0f} s")
    latency(time.monotonic() - since, 120)
    wait_until("nothing is left to say", lambda: not notices(world.owner) + notices(world.member))


@pytest.mark.long
def test_a_page_that_moves_with_the_node_needs_the_new_link(world: World) -> None:
    link = world.new(static=False)
    world.owner.start()
    world.join(link)
    world.member.start()
    world.met()
    world.lab.renumber()
    wait_until("the owner is told", lambda: notices(world.owner) == ["link"])
    wait_until("the member is told", lambda: notices(world.member) == ["lost"], 180)
    for name in ("status", "doctor"):
        said = " ".join(world.at_home(name).stdout.split())
        print(said)
        assert "ask its owner (b@example.org) for the new link" in said
    world.join(read_project(world.owner.data_dir).link)
    world.met()
    # A connection is listed before its Hello is accepted.
    wait_until("the notice is gone", lambda: notices(world.member) == [])
