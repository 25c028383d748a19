"""A researcher's commands on Windows alone: local networks, pages and Ctrl-C."""

from __future__ import annotations

import csv
import json
import signal
from contextlib import contextmanager

import httpx
import numpy as np
import onnxruntime
import pytest
from PIL import Image

from tests.e2e.local import affine_model, inputs
from tests.tasks.tiny import picture_model
from tests.ui.login import token_in
from tests.windows import commands, wine
from tests.windows.commands import PATIENCE_S, Publisher

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.usefixtures("windows")]

CLIENT = """
import json, numpy
from p2pfleet import Client
with Client.local(2) as client:
    rows = [{"x": numpy.full((1, 16), n / 8, "float32")} for n in range(3)]
    print(json.dumps([one.result()["y"].tolist() for one in client.map("model.onnx", rows)]))
"""


@contextmanager
def serving(*arguments):
    """Yield the JSON document of a command that serves, and end it with Ctrl-C."""
    with wine.start(*commands._words((*arguments, "--json")), encoding="cp1252") as process:
        try:
            line = process.stdout.readline()
            assert line, process.stderr.read()
            yield json.loads(line)
            process.send_signal(signal.SIGINT)
            _, errors = process.communicate(timeout=PATIENCE_S)
            assert (process.returncode, "Traceback" in errors) == (0, False), errors
        finally:
            process.kill()


def test_a_program_gets_results_from_a_local_network(home):
    session = onnxruntime.InferenceSession(affine_model(home / "model.onnx").read_bytes())
    done = wine.run("-c", CLIENT, cwd=home)
    assert done.returncode == 0, done.stderr
    right = [session.run(["y"], {"x": np.full((1, 16), n / 8, "float32")})[0] for n in range(3)]
    assert np.allclose(json.loads(done.stdout), right, atol=1e-5)


def test_a_folder_of_pictures_is_classified_locally(home):
    (home / "my fotos" / "Büro").mkdir(parents=True)
    for name, colour in (("Büro/数据.png", "red"), ("b.png", "blue")):
        Image.new("RGB", (8, 8), colour).save(home / "my fotos" / name)
    done = commands.p2pfleet(
        "classify", picture_model(home / "model"), "my fotos", "--local",
        "--output", home / "out.csv", cwd=home,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert "\\u6570" in done.stdout + done.stderr, "code page 1252 lacks the folder's name"
    with (home / "out.csv").open(encoding="utf-8-sig", newline="") as table:
        assert sorted(row[0] for row in list(csv.reader(table))[1:]) == ["Büro/数据.png", "b.png"]


def test_a_job_from_wildcards_is_reported_and_shown_and_ctrl_c_stops_the_node(net, home):
    model, data = affine_model(home / "model.onnx"), ("--data-dir", home / "data")
    inputs(home / "in", 3)
    with Publisher(home / "data", net.network) as node:
        node.wait_until_up()
        job = commands.document("submit", model, "in\\*.npz", "--output", "out", *data, cwd=home)
        assert len(list((home / "out" / "outputs").iterdir())) == 3
        commands.document("job", "report", job["job"]["id"], "--html", home / "a.html", *data)
        commands.document("verify", home / "a.html", *data)
        with serving("ui", "--no-open", "--port", "0", *data) as page:
            with httpx.Client(trust_env=False, follow_redirects=True, timeout=60) as browser:
                browser.headers["Authorization"] = f"Bearer {token_in(browser.get(page['url']))}"
                jobs = browser.get(httpx.URL(page["url"]).join("api/view?page=jobs"))
            assert job["job"]["id"] in jobs.text
        node.process.send_signal(signal.SIGINT)
        assert node.process.wait(PATIENCE_S) == 0
    assert not (home / "data" / "control.sock").exists()


def test_a_testnet_runs_the_jobs_of_its_user_and_no_others(home):
    affine_model(home / "model.onnx")
    inputs(home / "in", 3)
    options = {"cwd": home, "env": {"P2PFLEET_DATA_DIR": wine.path(home / "default")}}
    submit = ("submit", "model.onnx", "in\\*.npz", "--network", "NET\\network.toml")
    try:
        words = commands._words(("testnet", "up", "--nodes", "3", "--dir", "NET"))
        with wine.start(*words, **options) as up:
            # Under Wine the nodes inherit its Linux pipes, which therefore stay open.
            code, notes = up.wait(PATIENCE_S), up.stderr.read1()
        assert (code, b"with no sandbox" in notes) == (0, True), notes
        with Publisher(home / "stranger", home / "NET" / "network.toml") as stranger:
            stranger.wait_until_up()
            job = commands.document(*submit, "--data-dir", "stranger", **options)["job"]["id"]
            commands.document(*submit, "--output", "results", **options)
            assert len(list((home / "results" / "outputs").iterdir())) == 3
            view = stranger.client.call("job", job=job)
            assert view["votes"] == 0
            assert [one["cause"] for one in view["waiting"]["causes"]] == ["sandbox"]
    finally:
        commands.document("testnet", "down", "--dir", "NET", **options)


def test_a_project_is_made_served_and_exported(home):
    (home / "about.txt").write_bytes("Vögel zählen\r\n".encode("utf-8-sig"))
    data = ("--data-dir", home / "data")
    commands.document(
        "project", "new", "Vögel", "--about", home / "about.txt", "--contact", "a@example.org",
        "--host", "127.0.0.1", "--no-upnp", *data,
    )  # fmt: skip
    with serving("project", "serve", "--listen", "127.0.0.1", "--port", "0", *data) as page:
        assert "Vögel zählen" in httpx.get(page["url"], trust_env=False, timeout=60).text
    commands.document("project", "export", home / "site", *data)
    assert "Vögel zählen" in (home / "site" / "index.html").read_text("utf-8")


def test_a_command_that_needs_linux_says_so():
    done = commands.p2pfleet("testnet", "run", "churn")
    assert "needs Linux, and this system is Windows." in done.stderr
