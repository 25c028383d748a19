"""A laptop's jobs and the volunteers' names on the pages of two hosts, with real nodes."""

from __future__ import annotations

import json
import time
from contextlib import ExitStack
from types import SimpleNamespace

import numpy as np
import pytest

from p2pfleet import Client
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import NetworkParameters
from p2pfleet.core.rules.hosts import Host
from p2pfleet.node.data_dir import join_network
from p2pfleet.node.project.description import sign_project
from p2pfleet.node.project.owner.names import names_file
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.tasks.pictures import encoder as pictures
from tests.e2e import local
from tests.e2e.local import own_jobs
from tests.ports import free_port
from tests.sound.tiny import bursts, wav, whisper
from tests.support.e2e.key_changes import TEXTS
from tests.support.waiting import wait_until
from tests.tasks.tiny import picture_model, text_model

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore::p2pfleet.JobWarning")]

PAGES = ("https://one.example.org", "https://two.example.org")


QUIET = 'mdns = false\nupnp = false\n{}\n[energy]\nbased_on = "none"\n'


@pytest.fixture
def project(tmp_path_factory):
    """Two named volunteers and the first host run. The owner never does."""
    folder, keys = tmp_path_factory.mktemp("figures"), {}
    for name in ("owner", "laptop", "one", "two", "Ada", "Bo"):
        (folder / name).mkdir(mode=0o700)
        keys[name] = folder_key(folder / name)
    parameters = NetworkParameters("birds", True, keys["owner"].peer)
    listen = {name: f"/ip4/127.0.0.1/tcp/{free_port()}" for name in ("one", "two")}
    addresses = [f"{at}/p2p/{peer_text(keys[name].peer)}" for name, at in listen.items()]
    addresses += [Host(keys[name].peer, url).entry for name, url in zip(listen, PAGES, strict=True)]
    signed = sign_project(
        folder / "owner", parameters, keys["owner"], time.time_ns() // 10**6, name="Birds",
        page=PAGES[0], contact="a@b.org", publishers=(keys["laptop"].peer,), addresses=addresses,
    )  # fmt: skip
    with ExitStack() as stack:
        nodes = {}
        for name in keys.keys() - {"owner"}:
            home, address = folder / name, listen.get(name, "/ip4/127.0.0.1/tcp/0")
            role = "bootstrap" if name in listen else "publisher"
            settings = f'listen = ["{address}"]\nroles = ["{role}"]'
            if name in ("Ada", "Bo"):
                settings = settings.replace(role, "volunteer") + f'\ndisplay_name = "{name}"'
            join_network(home, signed.network)
            (home / "project.json").write_bytes(signed.document)
            (home / "node.toml").write_text(QUIET.format(settings))
            nodes[name] = local.NodeProcess(home, "run", "--data-dir", home)
            stack.callback(nodes[name].stop)
        for name in ("one", "Ada", "Bo"):
            nodes[name].start()
        wait_until("both names", lambda: len(nodes["one"].client.call("names")) == 2)
        hosts, publisher = (nodes["one"], nodes["two"]), peer_text(keys["laptop"].peer)
        yield SimpleNamespace(folder=folder, hosts=hosts, publisher=publisher, **nodes)


def running(*nodes):
    for node in nodes:
        if not node.client.alive():
            node.start()


def page(project, host=0):
    return project.hosts[host].client.call("public", publishers=[project.publisher])


def leaders(project, host=0):
    return {one["name"]: one["amounts"] for one in page(project, host)["work"]["leaders"]}


def embed(project, texts, *options):
    folder = project.folder
    (folder / "texts.txt").write_text("\n".join(texts))
    return local.document(
        "embed", text_model(folder / "model"), folder / "texts.txt", "--quorum", "2",
        "--output", folder / f"{len(list(folder.iterdir()))}.csv", *options,
        "--data-dir", folder / "laptop",
    )  # fmt: skip


@pytest.mark.long
def test_a_short_command_leaves_exact_figures_on_the_page_without_a_caught_liar(project):
    embed(project, TEXTS[:300], "--purpose", "Search old letters")

    shown = page(project)  # no waiting: the command has ended only after the host's answer
    (job,) = shown["jobs"]
    assert (job["purpose"], job["completed"], job["kind"]) == ("Search old letters", True, "texts")
    assert (job["done"], job["items"], shown["online"]) == (300, 300, 2)
    assert (shown["work"]["amounts"], shown["work"]["helpers"]) == ({"texts": 300}, 2)
    assert leaders(project) == {"Ada": {"texts": 300}, "Bo": {"texts": 300}}

    def credit():
        return local.p2pfleet("credit", "--data-dir", project.Ada.data_dir).stdout

    wait_until("the volunteer knows what it did", lambda: " 300 texts " in credit())

    (first,) = local.document("job", "list", "--own", "--data-dir", project.laptop.data_dir)
    local.document("job", "remove", first["id"], "--data-dir", project.laptop.data_dir)
    catch_bo(project)
    assert leaders(project) == {"Ada": {"texts": 300}}, "even the removed task leaves it out"
    assert (page(project)["work"]["helpers"], len(project.one.client.call("names"))) == (1, 2)


def catch_bo(project):
    """Let Bo lie alone in a job that is audited in full."""
    home = project.Bo.data_dir
    project.Ada.stop()
    project.Bo.stop()
    where = "--data-dir", home, "--network", home / "network.toml"
    options = "--liar", "--foreground", "--listen", "/ip4/127.0.0.1/tcp/0"
    with local.node(home, "testnet", "node", *options, *where):
        model = local.affine_model(project.folder / "affine.onnx")
        files = local.inputs(project.folder / "inputs", 1)
        done = local.document(
            "submit", model, *files, "--quorum", "1", "--audit", "1", "--own-cores", "0",
            "--data-dir", project.laptop.data_dir,
        )  # fmt: skip
    assert done["basis"]["wrong"] == 1


@pytest.mark.long
def test_private_jobs_and_reused_rows_add_nothing(project):
    embed(project, TEXTS[:300])
    shown = page(project)
    embed(project, TEXTS[300:320], "--private")
    assert page(project) == shown
    embed(project, TEXTS[:310] + TEXTS[309:310])
    assert page(project)["jobs"][0]["items"] == 311
    assert page(project)["work"]["amounts"] == {"texts": 311}, "reused rows count once"


@pytest.mark.long
def test_parts_are_one_job_and_a_new_host_gets_removed_ones(project, monkeypatch):
    before, folder, laptop = page(project)["work"]["amounts"], project.folder, project.laptop
    monkeypatch.setattr(pictures, "FIRST_PART_PICTURES", 16)
    monkeypatch.setattr(pictures, "LARGE_UNIT_PIXELS", 2 * 8**2)
    rows = [np.full((8, 8, 3), number, np.uint8) for number in range(60)]
    laptop.start()
    with Client(data_dir=laptop.data_dir) as client:
        client.classify(picture_model(folder / "pictures"), rows, quorum=2)
    jobs = own_jobs(laptop.client)
    assert any(len(job.get("parts", ())) > 1 for job in jobs)
    laptop.client.call("remove", jobs=[job["id"] for job in jobs], unfetched=True)
    laptop.stop()
    wait_until("the sum", lambda: page(project)["work"]["amounts"] == {**before, "pictures": 60})
    first = page(project)
    shown = [(job["name"], job["done"]) for job in first["jobs"] if job["kind"] == "pictures"]
    assert shown == [("classify pictures", 60)]

    for node in (project.Ada, project.Bo, project.one):
        node.kill()
    running(project.one)
    assert page(project)["work"] == first["work"], "the totals and the names are on disk"
    running(project.two, project.Ada, project.Bo, laptop)
    wait_until("the new host has all", lambda: page(project, 1)["work"] == first["work"])
    assert page(project, 1)["jobs"] == first["jobs"]
    laptop.stop()


@pytest.mark.long
def test_speech_is_counted_in_seconds_and_a_retry_belongs_to_its_job(project):
    folder, place = project.folder, ("--data-dir", project.laptop.data_dir)
    for number in range(3):
        wav(folder / "talks" / f"{number}.wav", bursts(20, number))
    before = len(page(project)["jobs"])
    failed = local.p2pfleet(
        "transcribe", whisper(folder / "whisper"), folder / "talks", "--no-vad", "--quorum", "2",
        "--budget", "4", "--batch", "1", "--output", folder / "talks.csv", "--json", *place,
    )  # fmt: skip
    first = page(project)["jobs"][0]
    assert (first["kind"], first["items"], first["done"] < 60_000) == ("speech", 60_000, True)

    job = json.loads(failed.stdout)["job"]["id"]
    local.document("job", "retry", job, "--output", folder / "all.csv", *place)

    shown = page(project)
    assert (len(shown["jobs"]), shown["jobs"][0]["done"]) == (before + 1, 60_000)
    assert shown["work"]["amounts"]["speech"] == leaders(project)["Ada"]["speech"] == 60_000


def saved_names(host):
    return sorted(names_file(host.data_dir).load().values())


@pytest.mark.long
def test_leaving_takes_the_name_off_every_page(project):
    embed(project, TEXTS[400:410])
    assert saved_names(project.one) == ["Ada", "Bo"]
    project.Ada.stop()
    running(project.two, project.Ada)

    left = local.p2pfleet("leave", "--data-dir", project.Ada.data_dir)

    assert f"your name is off {PAGES[0]} and {PAGES[1]}\n" in left.stdout
    assert (list(leaders(project)), saved_names(project.one)) == (["Bo"], ["Bo"])


@pytest.mark.long
def test_a_host_that_is_off_is_named_until_it_has_dropped_the_name(project):
    bo, stays = project.Bo, f"stays on {PAGES[1]} until"

    def status():
        return local.p2pfleet("status", "--data-dir", bo.data_dir).stdout

    embed(project, TEXTS[400:410])
    bo.stop()
    running(project.two, bo)
    wait_until("both hosts have the name", lambda: "Bo" in str(project.two.client.call("names")))
    project.two.stop()
    bo.client.call("configure", display_name="")
    wait_until("the first page is clear", lambda: stays in status())
    bo.stop()
    bo.start()
    wait_until("the node still knows", lambda: stays in status())
    assert "Bo" not in leaders(project)
    bo.client.call("configure", display_name="Bo")
    wait_until("the name is back", lambda: "Bo" in leaders(project))
    bo.stop()

    left = local.p2pfleet("leave", "--data-dir", bo.data_dir)

    assert f"your name is off {PAGES[0]}\nyour name may stay on {PAGES[1]}," in left.stdout
    assert (left.returncode, "Ask a@b.org" in left.stdout) == (0, True)
    assert "Bo" not in leaders(project)
