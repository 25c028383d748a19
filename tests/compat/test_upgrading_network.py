"""Installations of 0.7.0 are told to upgrade, do so with their own command, and lose nothing."""

from __future__ import annotations

import json
import shlex
import shutil
import subprocess
from pathlib import Path

import httpx
import pytest

from p2pfleet import __version__
from p2pfleet.adapters.control import client as control
from tests.compat.stored_tasks import TEXTS, read_rows, write_input
from tests.e2e.hosted_locally import assert_right, configure
from tests.e2e.local import affine_model, inputs
from tests.foreground import sitecustomize
from tests.packaging.releases import User, quickly, release
from tests.ports import free_port
from tests.support.waiting import wait_until
from tests.tasks.tiny import text_model, tokens_of, unit

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.packaging,
    pytest.mark.parametrize("old", ["0.7.0"], indirect=True),
    pytest.mark.timeout(1800),
]

NETWORK = "network create network.toml --name birds --puzzle-bits 0 --votes-a-subnet 0"
EMBED = "embed ../model input.csv --column text --quorum 1 --own-cores 0"
UNITS = 400
"""A volunteer at 5 % needs many seconds for so many."""
FIRST, SECOND = TEXTS[:16], TEXTS[16:]


class Machine(User):
    """A user who has installed ``tree``."""

    def __init__(self, home: Path, tree: Path) -> None:
        super().__init__(home)
        foreground = str(Path(sitecustomize.__file__).parent)
        self.variables |= {"PYTHONPATH": foreground, "P2PFLEET_NO_RELEASE_CHECK": "1"}
        self.install(tree)
        self.client = control.ControlClient(self.folder)

    def do(self, line: str):
        return self.json(*shlex.split(line))

    def submit(self, texts: list[str], options: str) -> str:
        write_input(texts, str(self.home / "input.csv"))
        return self.do(f"{EMBED} {options}")["job"]["id"]

    def has_computed(self, job: str) -> bool:
        view = self.client.call("job", job=job)
        return view["certified"] + view["settled"] == view["units"]

    def notices(self) -> set[str]:
        return {one["kind"] for one in self.status()["project_notices"]}

    def dashboard(self):
        with self.popen(
            [self.ours.command, "ui", "--no-open", "--json"], stdout=subprocess.PIPE
        ) as server:
            try:
                base, _, token = json.loads(server.stdout.readline())["url"].partition("/?token=")
                headers = {"Authorization": f"Bearer {token}"}
                return httpx.get(
                    f"{base}/api/view?page=machine", headers=headers, trust_env=False, timeout=60
                ).json()
            finally:
                server.terminate()

    def is_told(self) -> None:
        """Wait until the release's own ``status`` and dashboard ask for an upgrade."""
        advice = wait_until("it is told", lambda: self.status()["upgrade"])
        assert (self.status()["version"], "upgrade p2pfleet" in advice) == ("0.7.0", True)
        assert advice in self.fleet("status").stdout
        shown = self.dashboard()
        assert (shown["outdated"], advice in shown["warnings"]) == (True, True)

    def upgrade(self, source: Path | str) -> None:
        peer, settings = self.do("identity show")["peer"], (self.folder / "node.toml").read_text()
        done = self.do(f"upgrade --yes --source {source}")
        assert (done["upgraded"], done["not_restarted"]) == (True, [])
        assert (self.version(), self.do("identity show")["peer"]) == (__version__, peer)
        assert (self.folder / "node.toml").read_text() == settings

    def collects(self, job: str, texts: list[str]) -> None:
        """Check that volunteers have computed each row of a job, and rightly."""
        self.do(f"job results {job} --output rows.jsonl")
        rows = read_rows(str(self.home / "rows.jsonl"))
        assert [row["text"] for row in rows] == texts
        for row in rows:
            assert row["embedding"] == pytest.approx(unit(tokens_of(row["text"]).mean(0)), abs=1e-4)
        checked = self.do("verify rows.jsonl")
        assert (checked["verified"], checked["basis"]["own"]) == (True, 0)


@pytest.fixture
def machine(old, tmp_path, monkeypatch, request):
    """Give a function that installs the release for a further user."""
    monkeypatch.setattr(control, "STABLE_METHODS", (*control.STABLE_METHODS, "job", "jobs"))
    text_model(tmp_path / "model")
    tree = shutil.copytree(old, tmp_path / "old", ignore=shutil.ignore_patterns("tests"))
    with (tree / "p2pfleet/installation/environment.py").open("a") as file:
        file.write(quickly(tree / "p2pfleet"))

    def install(name: str) -> Machine:
        request.addfinalizer((one := Machine(tmp_path / name, tree)).close)
        return one

    return install


@pytest.fixture
def source(tmp_path) -> Path:
    return release(tmp_path / "next", __version__)


def agreed(laptop: Machine) -> dict[str, int]:
    """Count each volunteer's accepted results, on which the publisher's trust rests."""
    return {one["peer"]: one["agreed"] for one in laptop.do("reputation")}


def test_a_volunteer_of_a_plain_network_returns_with_the_results_that_only_it_has(machine, source):
    laptop, ann = machine("laptop"), machine("ann")
    laptop.do(NETWORK)
    laptop.do("init --profile publisher --network network.toml")
    configure(laptop.folder)
    configure(laptop.folder, listen=f'["/ip4/127.0.0.1/tcp/{free_port()}"]')
    laptop.start_node()
    ann.do("init --agree --network ../laptop/network.toml")
    configure(ann.folder, slots=1, cpu_percent=5)
    ann.start_node("--bootstrap", laptop.status()["addresses"][0])
    laptop.submit(FIRST, "--output first.jsonl")
    record = agreed(laptop)
    assert record[ann.status()["peer"]] > 0

    model, files = affine_model(laptop.home / "affine.onnx"), inputs(laptop.home / "in", UNITS)
    ann.do("pause")
    job = laptop.do("submit affine.onnx in --batch 1 --quorum 1 --own-cores 0")["job"]["id"]
    before = ann.status()["executed"]
    ann.client.call("resume")
    wait_until("she has the inputs", lambda: ann.status()["executed"] > before)
    laptop.client.call("stop")
    wait_until("she has computed them", lambda: ann.has_computed(job), 300)

    laptop.upgrade(source)
    laptop.start_node()
    ann.is_told()
    assert (laptop.notices(), laptop.status()["peers"]) == ({"peers"}, 0)
    assert laptop.do(f"job show {job}")["votes"] < UNITS

    ann.upgrade(source)
    wait_until("she is back", lambda: laptop.status()["peers"], 60)
    laptop.do(f"job results {job} --output out.npz")
    assert_right(laptop.home / "out.npz", model, files)
    assert laptop.do("verify out.npz")["basis"]["own"] == 0
    assert (ann.status()["executed"], ann.status()["upgrade"], laptop.notices()) == (0, "", set())
    assert agreed(laptop)[ann.status()["peer"]] > record[ann.status()["peer"]]


def has_outputs(host: Machine, job: str) -> bool:
    custody = host.client.call("job", job=job)["custody"]
    return custody["outputs_kept"] == custody["outputs"]


def hosted_project(laptop: Machine, host: Machine, ann: Machine, closed: bool) -> str:
    """Set a project up with the release's commands, start its nodes, and return its page."""
    (laptop.home / "about.md").write_text("We sort bird calls.")
    laptop.do(f"{NETWORK} --owned {'--closed' * closed}")
    laptop.do("init --profile publisher --network network.toml")
    configure(laptop.folder)
    page = f"http://127.0.0.1:{free_port()}"
    where = f"--add-host {page} --add-host-port {free_port()}"
    made = laptop.do(f"project update --about about.md --contact a@example.org {where}")
    options = f"--no-service --no-visitors --bulk-port {free_port()}"
    words = shlex.split(f"{made['server']['command']} {options}")[1:]
    set_up = host.popen([host.ours.command, *words], stdin=subprocess.PIPE, text=True)
    set_up.communicate(made["server"]["key"] + "\n")
    assert set_up.returncode == 0
    configure(host.folder, page_listen='"127.0.0.1"', disk_mb=1024)
    host.start_node()
    wait_until("its page is up", lambda: b"project page:" in (host.home / "node.log").read_bytes())
    if closed:
        laptop.do("network invite --name ann --output ../invitation")
    link = "../invitation" if closed else made["link"]
    ann.do(f"join {link} --agree --no-start")
    configure(ann.folder, slots=1, trusted_publishers=f'["{made["owner"]}"]')
    ann.start_node()
    return page


@pytest.mark.parametrize("closed", [False, True], ids=["open", "closed"])
@pytest.mark.parametrize("first", ["owner", "host"])
def test_a_project_upgrades_in_either_order_and_loses_no_row(machine, source, closed, first):
    laptop, host, ann = map(machine, ("laptop", "host", "ann"))
    page = hosted_project(laptop, host, ann, closed)
    laptop.submit(FIRST, "--output first.jsonl")
    record, peer = agreed(laptop), ann.status()["peer"]
    assert record[peer] > 0
    ann.do("pause")
    job = laptop.submit(SECOND, "--detach")
    ann.do("resume")
    wait_until("the host has the results", lambda: host.has_computed(job))
    wait_until("and their outputs", lambda: has_outputs(host, job))

    if first == "owner":
        laptop.upgrade(source)
        laptop.start_node()
        host.is_told()
        wait_until("she is told of her host", lambda: laptop.notices() == {"host", "peers"})
        assert laptop.do(f"job show {job}")["votes"] == 0
        host.upgrade(source)
    else:
        host.upgrade(source)
        laptop.start_node()
        laptop.is_told()
        assert "peers" in host.notices()
        laptop.upgrade(source)
    ann.is_told()
    wait_until("the owner reaches her host", lambda: laptop.status()["peers"], 90)
    laptop.collects(job, SECOND)

    wait_until("the project stops her", lambda: "required" in ann.notices(), 180)
    ann.upgrade(page)
    wait_until("she is back", lambda: ann.status()["peers"], 60)
    assert (ann.status()["upgrade"], ann.notices()) == ("", set())
    assert agreed(laptop)[peer] > record[peer]
    fresh = [f"{text} cat" for text in TEXTS]
    laptop.collects(laptop.submit(fresh, "--output third.jsonl"), fresh)
    assert ann.status()["executed"] > 0
