"""Run the command blocks of the README, the tour and two guides, on hosts in network namespaces.

The commands are read from the pages. The tests fill in placeholders, put tiny models in the place
of published ones, and give consent with ``--agree``. ``tests/e2e/test_api.py`` runs the Python
guide, and ``tests/e2e/test_hosted_job.py`` the two commands that start a project with a host.
"""

from __future__ import annotations

import csv
import json
import re
import shlex
import shutil
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import psutil
import pyarrow.parquet as pq
import pytest
from PIL import Image

from p2pfleet.core.errors import ExitCode
from p2pfleet.testnet.netns import Internet
from tests.e2e.hosts import Tag, wants_hosts
from tests.e2e.machine import Machine
from tests.e2e.static_site import static_site
from tests.generation.tiny_model import write_model
from tests.sound.tiny import bursts, wav, whisper
from tests.support.e2e.jobs import DIGITS, ROOT, fetched
from tests.support.waiting import wait_until
from tests.tasks.tiny import picture_model, text_model

pytestmark = [pytest.mark.e2e, wants_hosts]

README, NETWORKS = ROOT / "README.md", ROOT / "docs" / "reference" / "networks.md"
QUICK_START, TOUR = ROOT / "docs" / "quick-start.md", ROOT / "testnet" / "README.md"
SERVICE = ROOT / "docs" / "volunteering" / "README.md"
INVITATION = "p2pfleet-invitation-1:..."
LINK = "https://papers.example.org"
VARIES = r"\d+(?= connections| units\.)|(?<=fell to )[\d.]+"
ASKS_CONSENT = (["network", "new"], ["network", "join"], ["join"], ["init"], ["service", "install"])


def blocks(page):
    """Return the indented blocks of a page by heading, each as a list of commands in words."""
    text = re.sub(r"(?ms)^```.*?^```$", "", page.read_text("utf-8")).replace("\\\n", "")
    _, *parts = re.split(r"(?m)^#+ (.+)$", text)
    found = {
        title: [
            [shlex.split(line, comments=True) for line in block.splitlines()]
            for block in re.findall(r"(?m)(?<=\n\n)(?:^    \S.*\n)+", body)
        ]
        for title, body in zip(parts[::2], parts[1::2], strict=True)
    }
    return {title: some for title, some in found.items() if some}


def filled(command, placeholders=None):
    """Return the arguments of a ``p2pfleet`` command. A placeholder maps to a list of words."""
    program, *words = command
    assert program == "p2pfleet"
    consent = ["--agree"] * any(words[: len(start)] == start for start in ASKS_CONSENT)
    return [str(one) for word in words for one in (placeholders or {}).get(word, [word])] + consent


def type_in(machine, block, placeholders=None):
    """Run a block on a machine. Return each command's output, node or dashboard address."""
    results = []
    for command in block:
        words = filled(command, placeholders)
        if words[0] == "run":
            results.append(machine.run(*words))
        elif words[0] == "ui" or "--ui" in words:
            results.append(machine.serve(*words))
        else:
            results.append(machine.enter(*words))
    return results


def shows_dashboard(machine, address):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with machine.host.inside(), opener.open(address, timeout=60) as page:
        return address.partition("token=")[2].encode() in page.read()


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Make machines on one LAN. They share a working folder that has the clone's examples."""
    (tmp_path / "clone").mkdir()
    (tmp_path / "clone" / "testnet").symlink_to(ROOT / "testnet")
    monkeypatch.chdir(tmp_path / "clone")
    for name in ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER"):
        monkeypatch.delenv(name, raising=False)
    tag = Tag(monkeypatch)
    with Internet(seed=3) as internet, ExitStack() as stack:
        router = internet.router("home")

        def make(name, behind=router):
            return Machine(internet.host(name, behind=behind), tmp_path, stack)

        make.internet = internet
        yield make
    assert not tag.in_hosts()


def test_every_block_of_these_pages_has_a_test_here():
    found = blocks(README) | blocks(QUICK_START) | blocks(TOUR) | blocks(NETWORKS)
    assert {title: len(some) for title, some in found.items()} == {
        "Install, run and test": 1, "A five-minute tour": 11,
        "Publish a job": 1, "Start a project": 1,
        "Volunteer a machine": 1, "A first network": 2, "A first job": 1,
        "Closed networks": 1, "Open networks": 1, "A network on one machine": 1,
    }  # fmt: skip


def test_the_demos_of_the_readme(machine):
    ((install, *demos, test),) = blocks(README)["Install, run and test"]
    assert test == ["make", "test"], ".ci/run runs it"
    assert install == ["python3", "install.py"], "tests/packaging/test_release.py runs it"
    laptop = machine("laptop")
    told, address = type_in(laptop, demos)
    (excerpt,) = re.findall(r"(?s)```text\n(.*?)```", README.read_text("utf-8"))
    shown, printed = (re.sub(VARIES, "N", text).splitlines() for text in (excerpt, told))
    assert sorted(printed[: len(shown)]) == sorted(shown), "the car and the liar come in any order"
    assert shows_dashboard(laptop, address)


def test_the_tour(machine):
    laptop, said, placeholders = machine("laptop"), {}, {}
    *commands, down = (one for block in blocks(TOUR)["A five-minute tour"] for one in block)
    try:
        for command in commands:
            words = filled(command, placeholders)
            if words[:2] == ["testnet", "status"]:
                code = ExitCode.NO_NODE if "testnet kill" in said else 0
                text = laptop.enter(*words, code=code)
            else:
                (text,) = type_in(laptop, [command], placeholders)
            said[" ".join(word for word in words[:2] if word.isalpha())] = text
            if words[0] == "submit":
                placeholders["ID"] = [text[:8]]
        assert shows_dashboard(laptop, said["ui"])
        nodes = laptop.type("testnet", "status", "--dir", "net")["nodes"]
    finally:
        type_in(laptop, [down])

    kinds = [(node["kind"], node["liar"]) for node in nodes]
    assert kinds == [("laptop", False)] * 2 + [("car", False)] * 3 + [("laptop", True)]
    assert re.search(r"(?m)^\S+ +DHT ", said["peers"])
    assert re.search(r"(?m)^ok +sandbox +grade [AB]", said["doctor"])
    assert "paused: the car is being driven" in said["status"]
    assert re.search(r"(?m)^peers +0$", said["status"])
    assert "36: 36 certified, 36 of them settled" in laptop.enter("verify", "net/results")
    assert re.search(r"(?m)^heard of .*12D3Koo|^heard of .* from ", said["job show"])
    signers = [node for node in nodes if node["peer"][-8:] in said["unit show"]]
    assert len([node for node in signers if not node["liar"]]) >= 2
    assert "valid" in said["unit show"]
    liar = re.search(rf"{nodes[5]['peer'][-8:]} .*? (0\.\d+) ", said["reputation"])
    assert float(liar[1]) < 0.5
    assert re.search(r"(?m)^ +0 +laptop +stopped ", said["testnet status"])
    assert (nodes[2]["car"]["place"], nodes[2]["executed"]) == ("parked", 0)
    first = json.loads(Path("net/testnet.json").read_text())["nodes"][2]["address"]
    assert nodes[2]["address"] not in ("", first)
    assert sum(node["executed"] for node in nodes) >= 2 * 36, "the volunteers computed"


def test_the_tasks_of_the_quick_start(machine):
    (tasks,) = blocks(QUICK_START)["Publish a job"]
    Path("papers.csv").write_text("title,abstract\nOne,red cat\nTwo,blue dog\n")
    Path("prompts.jsonl").write_text('{"prompt": "Hello"}\n')
    Path("photos").mkdir()
    Image.new("RGB", (8, 8), (0, 128, 255)).save("photos/sky.png")
    write_model(Path("smollm2"))
    wav(Path("interviews/ada.wav"), bursts(5))
    models = {
        "hf:openai/whisper-small": [whisper(Path("whisper"))],
        "hf:sentence-transformers/all-MiniLM-L6-v2": [text_model(Path("minilm"))],
        "hf:microsoft/resnet-50": [picture_model(Path("resnet50"))],
        "hf:HuggingFaceTB/SmolLM2-135M-Instruct": [Path("smollm2")],
    }
    type_in(machine("laptop"), tasks, models)
    papers = pq.read_table("vectors.parquet").to_pylist()
    assert [(row["title"], len(row["embedding"])) for row in papers] == [("One", 4), ("Two", 4)]
    (photo,) = csv.DictReader(Path("labels.csv").read_text().splitlines())
    assert (photo["label"], photo["label_3"]) == ("blue", "red")
    assert json.loads(Path("answers.jsonl").read_text())["completion_tokens"] > 0
    assert " --> " in Path("interviews-transcripts-subtitles/ada.srt").read_text()


@pytest.mark.timeout(600)
def test_a_project_from_nothing_to_verified_results_with_and_without_its_page(
    machine, tmp_path, monkeypatch
):
    page = blocks(QUICK_START)
    lab, cable = machine("lab", None), machine("cable", None)
    mobile = machine("mobile", machine.internet.router("carrier", "symmetric"))
    web = machine.internet.host("web")
    Path("about.md").write_text("We index **papers** by their abstracts.\n")
    made, owner = type_in(lab, *page["Start a project"])
    link = re.search(r"p2pfleet join (\S+)", made)[1]
    wait_until("the node serves the page", lambda: "Paper search" in fetched(cable, link))
    (export,) = re.findall(r"`(p2pfleet project export .+?)`", QUICK_START.read_text())
    type_in(lab, [shlex.split(export)])

    with static_site(web, Path("site").absolute(), tmp_path / "nginx") as (address, certificate):
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
        ((join, run, _),) = page["Volunteer a machine"]
        nodes = [
            type_in(one, [join, run], {LINK: [given]})[1]
            for one, given in ((cable, link), (mobile, address))
        ]

    def compute():
        shutil.rmtree("results", ignore_errors=True)
        before = [node.client.call("status")["executed"] for node in nodes]
        *_, verified = type_in(lab, *blocks(NETWORKS)["A first job"])
        assert "36: 36 certified, 36 of them settled" in verified
        after = [node.client.call("status")["executed"] for node in nodes]
        assert all(map(int.__gt__, after, before, strict=False))

    compute()
    print(*(f"{one.host.name}: {', '.join(one.typed)}" for one in (lab, cable, mobile)), sep="\n")
    assert [len(one.typed) for one in (lab, cable, mobile)] == [5, 2, 2]
    assert nodes[1].client.call("status")["project"]["name"] == "Paper search"

    children = psutil.Process(owner.client.call("ping")["pid"]).children()
    (server,) = [child for child in children if "serve" in child.cmdline()]
    server.suspend()  # if it ended, the node would start it again
    compute()
    assert server.status() == psutil.STATUS_STOPPED
    server.resume()

    mobile.enter("leave")
    assert nodes[1].process.wait(30) == 0


def test_a_closed_network_from_nothing_to_verified_results_and_its_members(machine):
    page = blocks(NETWORKS)
    first, second, third, fourth = map(machine, ("first", "second", "third", "fourth"))
    create, join = page["A first network"]
    invitation, _ = type_in(first, create)
    invited = {INVITATION: [invitation.strip()]}
    type_in(second, join, invited)
    *_, address = type_in(
        third, *blocks(QUICK_START)["Volunteer a machine"], {LINK: [invitation.strip()]}
    )
    assert shows_dashboard(third, address)

    *_, verified = type_in(second, *page["A first job"])
    assert "36: 36 certified, 36 of them settled" in verified
    assert "every certificate and every output holds" in verified

    # Installing would change this machine's services; tests/cli/node/test_service.py has stand-ins.
    printing = {"install": ["install", "--user", "--print"]}
    (unit,) = type_in(first, *blocks(SERVICE)["Running as a service"], printing)
    assert str(first.folder) in unit

    network = first.folder / "network.toml"
    peer = fourth.type("init", "--profile", "publisher", "--network", network)["peer"]
    *_, listed, removed = type_in(first, *page["Closed networks"], {"12D3Koo...": [peer]})
    assert (peer in listed, "LAB-PC-7" in listed, "LAB-PC-7" in removed) == (True, True, True)


def test_an_open_network_takes_a_participant(machine):
    # The default puzzle takes a random time of up to a minute for each key.
    easy = {"our-network": ["our-network", "--puzzle-bits", "8"]}
    type_in(machine("server"), *blocks(NETWORKS)["Open networks"], easy)
    prose = re.search(r"Each participant runs `(.+?)`.*?`(.+?)`", NETWORKS.read_text(), re.DOTALL)
    _, node = type_in(machine("participant"), map(shlex.split, prose.groups()))
    assert "/tcp/4741/p2p/" in Path("open.toml").read_text()
    wait_until("it is connected", lambda: node.client.call("peers"))


def test_a_network_on_one_machine(machine):
    Path("inputs").mkdir()
    for number, images in enumerate(np.split(np.load(DIGITS / "digits.npz")["image"][:4], 2)):
        np.savez(f"inputs/{number}.npz", image=images)
    shutil.copy(DIGITS / "digits.onnx", "MODEL.onnx")
    laptop, placeholders = machine("laptop"), {"inputs/*.npz": sorted(Path("inputs").iterdir())}
    ((up, *rest, down),) = blocks(NETWORKS)["A network on one machine"]
    try:
        type_in(laptop, [up, *rest], placeholders)
    finally:
        type_in(laptop, [down])
    assert np.load("results/outputs/000001.npz")["label"].tolist() == [2, 3]
