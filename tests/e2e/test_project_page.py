"""The public page that ``run`` serves, with real nodes, in Chromium and behind nginx."""

from __future__ import annotations

import io
import os
import re
import subprocess
from pathlib import Path
from types import SimpleNamespace

import httpx
import psutil
import pytest
import zxingcpp
from PIL import Image
from playwright.sync_api import expect

from p2pfleet.node.project.description import read_project
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.signals import Interruptions
from p2pfleet.testnet.project import make_project
from tests import debian
from tests.e2e import local
from tests.e2e.local import local_network
from tests.ports import free_port
from tests.support.browser.public_page import self_signed
from tests.support.waiting import PATIENCE_S, wait_until
from tests.ui.browser import MISSING, chromium, find_chromium

pytestmark = pytest.mark.e2e
expect.set_options(timeout=PATIENCE_S * 1000)

MARKUP = "<img src=x onerror=alert(1)>"
GUIDE = Path(__file__).parents[2] / "docs" / "reference" / "hosts.md"
PUBLISHER = 'roles = ["publisher"]\nlisten = ["/ip4/127.0.0.1/tcp/0"]\npage_listen = "127.0.0.1"\n'


def page_processes(node: local.NodeProcess) -> list[psutil.Process]:
    children = filter(local.runs, psutil.Process(node.process.pid).children())
    return [one for one in children if "--beside-node" in one.cmdline()]


def open_project(tmp_path_factory):
    folder, port, interruptions = tmp_path_factory.mktemp("page"), free_port(), Interruptions()
    network, url = local_network(folder / "net"), f"http://127.0.0.1:{port}"
    for name in ("colleague", "net/node-2"):
        (folder / name).mkdir(mode=0o700, parents=True)
    listed = [folder_key(folder / name).peer for name in ("colleague", "net/node-2")]
    owner = make_project(
        network, 2, name=MARKUP, purpose=f"**Birds** {MARKUP}", page=url,
        publishers=listed,
    )  # fmt: skip
    (owner / "node.toml").write_text(f"{PUBLISHER}page_port = {port}\n")
    model, inputs = local.affine_model(folder / "model.onnx"), local.inputs(folder / "inputs", 4)

    def submit(node, name, **options):
        paths = list(map(str, inputs))
        return node.client.call("submit", model=str(model), inputs=paths, name=name, **options)[
            "job"
        ]

    try:
        network.up(2, 0, interruptions, while_we_live=True, names=[MARKUP, ""])
        with local.node(
            owner, "run", "--data-dir", owner, "--network", network.network_file
        ) as node:
            wait_until("the page", lambda: "project page: listening" in node.log())
            wait_until("both volunteers", lambda: node.client.call("status")["peers"] == 2)
            yield SimpleNamespace(
                folder=folder, network=network, node=node, port=port, url=url, submit=submit
            )
    finally:
        network.down(interruptions)


project = pytest.fixture(open_project, scope="module", name="project")
own_project = pytest.fixture(open_project, name="own_project")


def figures(project, publishers=None):
    publishers = publishers or read_project(project.node.data_dir).view()["publishers"]
    return project.node.client.call("public", publishers=publishers)


def order(project, method):
    for number in (0, 1):
        project.network.ask(number, method)


def test_only_public_jobs_of_listed_publishers_are_shown_and_counted(own_project):
    node = own_project.node
    secret = own_project.submit(node, "secret", private=True)
    local.finished(node.client, secret)
    shown = own_project.submit(node, "shown")
    local.finished(node.client, shown)

    def stated(count):
        jobs = figures(own_project)["jobs"]
        return jobs if len(jobs) == count else None

    def total(publishers=None):
        return figures(own_project, publishers)["work"]["amounts"]

    wait_until("the work", lambda: total() == {"items": 4})
    assert [(job["name"], job["done"]) for job in figures(own_project)["jobs"]] == [("shown", 4)]

    node.client.call("remove", jobs=[secret, shown], unfetched=True)
    with local.publisher(
        own_project.folder / "colleague", own_project.network.network_file
    ) as colleague:
        order(own_project, "pause")
        hidden = own_project.submit(colleague, "theirs in secret", private=True)
        own_project.submit(colleague, "theirs")
        theirs, _ = wait_until("the public one", lambda: stated(2))
        assert (theirs["name"], theirs["exact"], theirs["done"]) == ("theirs", True, 0)
        order(own_project, "resume")
        local.finished(colleague.client, hidden)
        wait_until("it is over", lambda: figures(own_project)["jobs"][0]["completed"])
    assert [job["name"] for job in figures(own_project)["jobs"]] == ["theirs", "shown"]
    wait_until("both are counted", lambda: total() == {"items": 8})
    assert total([node.client.call("ping")["peer"]]) == {"items": 4}, "a removed publisher's goes"


@pytest.mark.skipif(find_chromium() is None, reason=MISSING)
def test_a_browser_follows_a_job_and_shows_markup_as_text(project):
    order(project, "pause")
    project.submit(project.node, MARKUP, purpose=MARKUP)
    with chromium() as browser:
        page, problems, requests = browser.new_page(), [], set()
        page.on("console", lambda said: problems.append(said.text))
        page.on("pageerror", problems.append)
        page.on("request", lambda request: requests.add(request.url))
        page.goto(project.url)
        job = page.locator(".job", has=page.get_by_role("heading", name=MARKUP))
        expect(job.get_by_role("progressbar")).to_have_attribute("max", "4")
        order(project, "resume")
        expect(job).to_contain_text("Results for 4 items")
        expect(page.locator(".leaders bdi")).to_have_text([MARKUP])
        page.get_by_role("button", name="Copy the command").click()
        expect(page.locator("#join button:visible")).to_have_text("Copied")
        assert (problems, requests) == ([], {f"{project.url}/"})

        phone = browser.new_page(
            viewport={"width": 320, "height": 700}, color_scheme="dark", java_script_enabled=False
        )
        phone.goto(project.url)
        expect(phone.get_by_role("heading", level=1)).to_have_text(MARKUP)
        assert phone.locator("img").count() == 0
        picture = Image.open(io.BytesIO(phone.screenshot(full_page=True)))
    assert picture.width == 320
    link = read_project(project.node.data_dir).link
    assert [code.text for code in zxingcpp.read_barcodes(picture)] == [link]


def test_the_guides_nginx_configuration_works(project, tmp_path):
    try:
        program, variables = debian.find("nginx")
    except debian.NoProgram as missing:
        pytest.skip(str(missing))
    port, (chain, key) = free_port(), self_signed(tmp_path)
    site = re.search(r"(?s)```nginx\n(.*?)```", GUIDE.read_text())[1]
    site = site.replace("443", f"127.0.0.1:{port}").replace(":8742", f":{project.port}")
    site = re.sub(
        r"/etc\S+privkey.pem", str(key), re.sub(r"/etc\S+fullchain.pem", str(chain), site)
    )
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    folders = "".join(f"{kind}_temp_path {tmp_path};" for kind in kinds)
    (tmp_path / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {tmp_path}/pid; events {{}}\n"
        f"http {{ access_log off; {folders} {site} }}"
    )
    command = [program, "-e", "stderr", "-c", str(tmp_path / "nginx.conf")]
    with (
        subprocess.Popen(command, env=os.environ | variables) as nginx,
        httpx.Client(base_url=f"https://127.0.0.1:{port}", verify=False, trust_env=False) as client,
    ):
        try:
            wait_until("nginx", (tmp_path / "pid").exists)
            assert "How to join" in client.get("/papers", follow_redirects=True, timeout=60).text
            document = client.get("/papers/project.json", timeout=60).content
        finally:
            nginx.kill()
    assert document == (project.node.data_dir / "project.json").read_bytes()


@pytest.mark.long
def test_the_page_may_fail_and_ends_with_a_killed_node(project):
    node = project.node
    (first,) = page_processes(node)
    assert first.nice() >= 10
    taken = local.p2pfleet("project", "serve", "--data-dir", node.data_dir)
    assert (taken.returncode, "already in use" in taken.stderr) == (2, True)
    first.kill()
    wait_until("a new page", lambda: node.log().count("project page: listening") == 2)
    assert "the project page stopped (signal 9)" in node.log()
    assert local.document("project", "export", project.folder / "www", "--data-dir", node.data_dir)[
        "figures"
    ]
    (second,) = page_processes(node)
    node.kill()
    wait_until("the page has ended", lambda: not local.runs(second))
