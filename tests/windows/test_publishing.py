"""A researcher on Windows publishes to volunteers on Linux."""

from __future__ import annotations

import csv
import json
import os
import random
import shutil
import socket
import struct
import subprocess
import time
from pathlib import Path
from unittest.mock import patch

import numpy as np
import onnxruntime
import pytest

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.adapters.control.socket_path import SOCKET_NAME
from tests.compat.conftest import old  # noqa: F401
from tests.compat.releases import PREVIOUS
from tests.e2e import local as linux
from tests.e2e.local import Testnet, affine_model, finished, inputs
from tests.support.e2e.jobs import ledger
from tests.support.e2e.releases import run as run_release
from tests.support.waiting import wait_until
from tests.tasks.tiny import text_model, tokens_of, unit
from tests.windows import commands as windows
from tests.windows import wine
from tests.windows.commands import PATIENCE_S, Publisher

pytestmark = pytest.mark.e2e

# The two CSV formats of Excel's "Save as", in a locale with the decimal comma.
SAVED = 'Größe;Résumé\r\n1,5;red é cat\r\n2 €;"blue\ndog"\r\n"a;""b""";é\r\n'
ROWS = [("1,5", "red é cat"), ("2 €", "blue\ndog"), ('a;"b"', "é")]


def tell(net: Testnet, method: str) -> None:
    for number in range(3):
        net.client(number).call(method)


def check_table(file: Path) -> None:
    with file.open(encoding="utf-8-sig", newline="") as table:
        header, *rows = csv.reader(table)
    assert header[:2] == ["Größe", "Résumé"]
    assert [tuple(row[:2]) for row in rows] == ROWS
    for _, text, vector, _ in rows:
        assert np.allclose(json.loads(vector), unit(tokens_of(text).mean(0)), atol=1e-5)


def check_outputs(results: Path, model: Path, files: list[Path]) -> None:
    session = onnxruntime.InferenceSession(model.read_bytes())
    outputs = sorted((results / "outputs").iterdir())
    for file, output in zip(files, outputs, strict=True):
        assert np.allclose(
            np.load(output)["y"], session.run(["y"], dict(np.load(file)))[0], 0, 1e-4
        )


@pytest.mark.long
@pytest.mark.parametrize("encoding", ["cp1252", "utf-8-sig"])
def test_embed_of_a_csv_from_excel_verifies_on_linux(
    net: Testnet, home: Path, encoding: str
) -> None:
    (home / "Büro 1.csv").write_bytes(SAVED.encode(encoding))
    data = ("--data-dir", home / "data")

    job = windows.document(
        "embed", text_model(home / "my model"), "Büro 1.csv", "--column", "Résumé",
        "--output", "my results", "--network", net.network, *data, cwd=home,
    )["job"]["id"]  # fmt: skip
    windows.document("job", "results", job, "--output", home / "windows.csv", *data)

    check_table(home / "windows.csv")
    # Both folders move to Linux.
    moved = Path(shutil.copytree(home, home.with_name("moved")))
    data = ("--data-dir", moved / "data")
    assert "chmod 600" in linux.p2pfleet("job", "list", *data).stderr
    (moved / "data" / "identity.key").chmod(0o600)
    assert linux.document("verify", moved / "my results", *data)["signed"]
    linux.document("job", "results", job, "--output", moved / "linux.csv", *data)
    assert (moved / "linux.csv").read_bytes() == (moved / "windows.csv").read_bytes()


@pytest.mark.long
def test_results_from_linux_verify_on_windows(net: Testnet, home: Path) -> None:
    (home / "texts.csv").write_bytes(SAVED.encode("utf-8-sig"))
    results, data = home / "results", ("--data-dir", home / "data")
    linux.document(
        "embed", text_model(home / "model"), home / "texts.csv", "--column", "Résumé",
        "--output", results, "--network", net.network, *data,
    )  # fmt: skip

    assert windows.document("verify", results, *data) == linux.document("verify", results, *data)

    with (results / "frames.jsonl").open("ab") as file:
        file.write(b"\r")
    changed = windows.p2pfleet("verify", results, *data)
    assert changed.returncode not in (0, 3)
    assert "frames.jsonl" in changed.stdout + changed.stderr
    assert "Traceback" not in changed.stderr


@pytest.mark.long
def test_a_second_node_and_a_caller_without_the_secret_are_refused(
    net: Testnet, home: Path
) -> None:
    with Publisher(home / "data", net.network) as node:
        node.wait_until_up()
        pid = node.client.call("ping")["pid"]

        second = windows.p2pfleet(*node.arguments)

        print(second.stderr)
        assert second.returncode == 1
        assert f"another node (pid {pid}) is using" in second.stderr

        address = (node.data_dir / SOCKET_NAME).read_bytes()
        port, secret = struct.unpack_from("!H32s", address)
        stop = json.dumps({"method": "stop", "params": {}}).encode() + b"\n"

        def answer(greeting: bytes) -> bytes:
            with socket.create_connection(("127.0.0.1", port), PATIENCE_S) as caller:
                caller.sendall(greeting + stop)
                try:
                    return caller.recv(100)
                except ConnectionResetError:
                    return b""

        for wrong in (b"", bytes(32), secret[:-1] + bytes([secret[-1] ^ 1])):
            assert answer(wrong) == b""
        assert node.client.call("ping")["pid"] == pid
        assert answer(secret)


@pytest.mark.long
def test_a_publisher_that_is_killed_20_times_loses_nothing(net: Testnet, home: Path) -> None:
    chance = random.Random(43)
    model = affine_model(home / "model.onnx", layers=150, width=512)
    files = inputs(home / "in", 260, rows=64, width=512)
    jobs: dict[str, list[Path]] = {}
    stored: dict[tuple[str, int], bytes] = {}

    def on_disk() -> dict[tuple[str, int], bytes]:
        """Read a copy, so that the node itself has to recover its database."""
        copy = home / "copy"
        shutil.rmtree(copy, ignore_errors=True)
        copy.mkdir()
        for file in node.data_dir.glob("node.sqlite*"):
            shutil.copy(file, copy)
        return {(job, n): unit[1] for job in jobs for n, unit in ledger(copy, job).items()}

    def views() -> list[dict]:
        return [node.client.call("job", job=job) for job in jobs]

    with Publisher(home / "data", net.network) as node:
        start_s = 0.0
        for kill in range(20):
            reported, began = 0, time.monotonic()
            if kill % 4 == 3:
                time.sleep(chance.uniform(0.5, 1) * start_s)  # while it opens and restores
            else:
                node.wait_until_up()
                start_s = time.monotonic() - began
                if all(view["units"] - view["settled"] < 10 for view in views()):
                    chosen = files[len(jobs) :]
                    paths = {"model": wine.path(model), "inputs": list(map(wine.path, chosen))}
                    jobs[
                        node.client.call("submit", name="killed", batch=1, lease_s=8, **paths)[
                            "job"
                        ]
                    ] = chosen
                tell(net, "resume")
                votes = sum(view["votes"] for view in views())
                wait_until(
                    "volunteers vote",
                    lambda votes=votes: (
                        sum(view["votes"] for view in views()) != votes
                        or all(view["state"] != "active" for view in views())
                    ),
                    PATIENCE_S,
                )
                if kill == 12:  # otherwise every kill may come before the first lot's audits end
                    wait_until("a lot settles", lambda: views()[0]["settled"], PATIENCE_S)
                time.sleep(chance.uniform(0, 1))
                reported = sum(view["settled"] for view in views())
            node.kill()
            tell(net, "pause")  # or they would finish the job during the slow start
            before, stored = stored, on_disk()
            print(f"kill {kill + 1}: {len(jobs)} jobs, {reported} settled, {len(stored)} stored")
            assert before.items() <= stored.items()
            assert len(stored) >= reported
            node.start()

        node.wait_until_up()
        tell(net, "resume")
        me = node.client.call("ping")["peer"]
        for job, chosen in jobs.items():
            view = finished(node.client, job, PATIENCE_S)
            assert (view["state"], view["settled"]) == ("completed", len(chosen))
            data = ("--data-dir", node.data_dir)
            windows.document("job", "results", job, "--output", home / job, *data)
            assert linux.document("verify", home / job, "--publisher", me)["signed"]
            check_outputs(home / job, model, chosen)
        assert all(row["contradicted"] == 0 for row in node.client.call("reputation"))
    assert stored.items() <= on_disk().items()


@pytest.mark.long
@pytest.mark.parametrize("old", [PREVIOUS], indirect=True)
def test_a_data_folder_of_an_earlier_release_on_linux_continues_its_job(
    old: Path,  # noqa: F811
    net: Testnet,
    home: Path,
) -> None:
    model = affine_model(home / "model.onnx", layers=200, width=512)
    files = inputs(home / "in", 80, rows=64, width=512)
    folder = home / "linux"
    client = ControlClient(folder, timeout_s=PATIENCE_S)
    command = [*linux.COMMAND, *map(str, Publisher(folder, net.network).arguments)]
    with subprocess.Popen(command, env=os.environ | {"PYTHONPATH": str(old)}) as node:
        try:
            wait_until("the old node answers", client.alive)
            assert client.call("ping")["version"] == PREVIOUS
            data = ("--data-dir", folder, "--own-cores", "1", "--json")
            job = json.loads(run_release(old, "submit", model, home / "in", *data))["job"]["id"]
            with patch("p2pfleet.adapters.control.client.STABLE_METHODS", ["job"]):
                wait_until("units are decided", lambda: client.call("job", job=job)["done"] > 3)
        finally:
            node.kill()
    shutil.copytree(folder, home / "windows", ignore=shutil.ignore_patterns(SOCKET_NAME))
    kept = ledger(folder, job)
    assert 0 < len(kept) < len(files)

    with Publisher(home / "windows", net.network) as after:
        after.wait_until_up()
        assert finished(after.client, job, PATIENCE_S)["settled"] == len(files)
        windows.document(
            "job", "results", job, "--output", home / "out", "--data-dir", after.data_dir
        )

    print(f"{len(kept)} of {len(files)} units were certified on Linux")
    now = ledger(after.data_dir, job)
    assert all(now[unit] == ("settled", digest) for unit, (_, digest) in kept.items())
    assert linux.document("verify", home / "out", "--data-dir", folder)["signed"]
    check_outputs(home / "out", model, files)
