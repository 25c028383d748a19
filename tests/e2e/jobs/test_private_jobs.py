"""A private job on real nodes: nobody but who runs a unit can read it, on the wire or on a disk."""

from __future__ import annotations

import contextlib
import json
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from onnx import TensorProto, helper

from p2pfleet.adapters.store import load_or_create_identity
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.evidence.reader import read_manifest
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.runtime.crypto.signing import Signer
from tests.e2e.local import NodeProcess, affine_model, document, finished, node, p2pfleet
from tests.e2e.small_network import LOOPBACK, SmallNetwork, small_network
from tests.sandbox.models import model
from tests.support.tiers import long_except
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

UNITS = 6
SECRETS = np.random.default_rng(11).standard_normal((UNITS, 2, 16)).astype(np.float32)


@pytest.fixture
def net(tmp_path: Path) -> Iterator[SmallNetwork]:
    """A publisher and three volunteers, who write down all that they are told and say."""
    with small_network(tmp_path / "net") as network:
        for _ in range(3):
            network.volunteer(unit_cpu_s=30, recording=True)
        yield network


def publish(net: SmallNetwork, **terms: Any) -> str:
    files = []
    for number, rows in enumerate(SECRETS):
        files.append(net.folder / f"{number}.npz")
        np.savez(files[-1], x=rows)
    model = affine_model(net.folder / "affine.onnx")
    return net.submit(model, files, name="secret", cpu_s=20, private=True, **terms)


def written(data_dir: Path) -> Iterator[tuple[Path, bytes]]:
    """Every file of a node: its store, packs, recording and logs."""
    for path in sorted(data_dir.rglob("*")):
        if path.is_file():
            yield path, path.read_bytes()


def keys_of(data_dir: Path, manifest: Manifest) -> list[bytes]:
    secret = Signer(load_or_create_identity(data_dir / "identity.key")).job_secret(manifest.salt)
    lock = JobCipher(secret, manifest.salt)
    return [secret, *(lock.unit(number).key for number in range(manifest.units))]


def test_only_the_chosen_volunteers_can_read_a_private_job(net: SmallNetwork) -> None:
    *chosen, outsider = net.volunteers
    chosen[1].client.call("pause")
    job = publish(net, quorum=2, volunteers=[one.peer for one in chosen])
    wait_until("one has computed", lambda: chosen[0].status()["executed"])
    # They are deleted when the job ends.
    blobs = list(written(chosen[0].node.data_dir / "packs" / "blobs"))
    assert len(blobs) >= 4, "model, table, inputs and an output"
    curious = p2pfleet("unit", "run", job, "3", "--data-dir", outsider.node.data_dir)
    assert curious.returncode == ExitCode.USAGE
    assert "only its publisher can look at one" in curious.stderr
    chosen[1].client.call("resume")
    assert finished(net.owner.client, job)["state"] == "completed"

    folder = net.folder / "results"
    where = ("--data-dir", net.owner.data_dir)
    document("job", "results", job, "--output", folder, *where)
    report = json.loads((folder / "report.json").read_text())
    assert report["job"]["settled"] == UNITS
    verified = document("verify", folder, *where)
    assert (verified["settled"], verified["problems"]) == (UNITS, [])
    answers = [np.load(folder / "outputs" / f"{n:06d}.npz")["y"] for n in range(UNITS)]

    # Who got which key is known; the one who was not chosen got none, and did nothing.
    everybody = list(range(UNITS))
    assert report["keys_given"] == {one.peer: everybody for one in chosen}
    assert outsider.status()["executed"] == 0
    (seen,) = outsider.client.call("jobs")
    assert (seen["state"], "chose other volunteers" in seen["reason"]) == ("refused", True)

    seen_by_publisher = document("unit", "run", job, "3", *where)
    assert seen_by_publisher["agrees"] is True
    assert (
        np.float32(seen_by_publisher["inputs"][0]["first"]).tobytes()
        == SECRETS[3].ravel()[:8].tobytes()
    )

    for one in net.volunteers:
        one.node.stop()
    keys = keys_of(net.owner.data_dir, read_manifest(folder).manifest)
    hidden = [rows.tobytes()[:24] for rows in (*SECRETS, *answers)]
    assert hidden[0] in (net.folder / "0.npz").read_bytes(), "where it is, it is found"
    for one in net.volunteers:
        recorded = b"".join(data for _, data in written(one.node.data_dir / "recording"))
        assert (b"KeysReceived" in recorded) == (one in chosen), "all that came and left is there"
        for path, data in (*blobs, *written(one.node.data_dir)):
            assert not any(secret in data for secret in hidden), f"{path} can be read"
            assert not any(key in data for key in keys), f"a key is in {path}"
    for path, data in written(net.owner.data_dir / "packs"):  # what it gives to others
        assert not any(secret in data for secret in hidden), f"{path} can be read"


@pytest.mark.parametrize("batch", [1, UNITS])
def test_an_input_that_onnxruntime_quotes_reaches_only_the_publisher(net, batch):
    secret, lookup = 987_654_321, net.folder / "lookup.onnx"
    x, y = (("x", TensorProto.INT64, [1]),), (("y", TensorProto.INT64, [1]),)
    gather = helper.make_node("Gather", ["table", "x"], ["y"])
    lookup.write_bytes(model([gather], x, y, {"table": np.arange(UNITS)}))
    files = [net.folder / f"{number}.npz" for number in range(UNITS)]
    for number, file in enumerate(files):
        np.savez(file, x=[secret if number == 3 else number])
    job = net.submit(lookup, files, cpu_s=20, private=True, batch=batch)
    (failure,) = finished(net.owner.client, job)["failures"]
    assert (failure["unit"], f"idx={secret}" in failure["reason"]) == (3, True)

    seen = b""
    for one in net.volunteers:
        seen += repr((one.status(), one.client.call("jobs"))).encode()
        one.node.stop()
        seen += b"".join(data for _, data in written(one.node.data_dir))
    assert b"%d" % secret not in seen
    assert (b"model: details are withheld" in seen) == (batch == 1)


@pytest.mark.parametrize("lost", long_except([False, True], True))
def test_units_wait_for_their_publisher_which_needs_no_more_than_its_identity(
    net: SmallNetwork, lost: bool
) -> None:
    last, *others = net.volunteers
    last.client.call("pause", for_ms=None)
    # Nothing is decided without the one that is paused. Answers are compared within a tolerance:
    # who ran a unit has to read the others' answers.
    job = publish(net, quorum=3, tolerance=True)

    def kept() -> bool:
        view = net.owner.client.call("job", job=job)
        return bool(view["votes"] == 2 * UNITS and view["custody"]["signed"] == 2 * 3)

    wait_until("two have answered, and keep model, table and pack", kept)
    net.owner.kill()
    last.client.call("resume")
    away = "its publisher, who has the keys, is away"
    wait_until("it says why", lambda: away in last.client.call("job", job=job)["reason"])
    time.sleep(3)
    assert last.status()["executed"] == 0

    with again(net, [one.status()["addresses"][0] for one in others], lost) as publisher:
        wait_until("the job is there again", lambda: recalled(publisher, job))
        assert finished(publisher.client, job)["settled"] == UNITS
        results, where = net.folder / "results", ("--data-dir", publisher.data_dir)
        document("job", "results", job, "--output", results, *where)
        verified = document("verify", results, *where)
        assert (verified["settled"], verified["problems"]) == (UNITS, [])
        assert np.load(results / "outputs" / "000000.npz")["y"].shape == (2, 16)


def test_a_private_job_is_finished_with_the_keys_of_its_delegate_while_its_publisher_is_gone(
    net: SmallNetwork,
) -> None:
    delegate, last = net.volunteers[0], net.volunteer(unit_cpu_s=30)
    where = ("--data-dir", net.owner.data_dir)
    owner = net.owner.client.call("status")["peer"]
    document("work", "allow", owner, "--data-dir", delegate.node.data_dir)
    last.client.call("pause", for_ms=None)
    files = []
    for number, rows in enumerate(SECRETS):
        files.append(net.folder / f"{number}.npz")
        np.savez(files[-1], x=rows)
    # Nothing is decided without the one that is paused.
    found = document(
        "submit", affine_model(net.folder / "affine.onnx"), *files, "--private", "--quorum", "4",
        "--cpu-s", "20", "--detach", "--key-delegate", delegate.peer, *where,
    )  # fmt: skip
    job = found["job"]["id"]
    assert found["job"]["key_delegate"] == {"peer": delegate.peer, "answer": "kept"}
    assert found["job"]["settled"] == 0
    net.owner.stop()

    delegate.node.kill()
    disk = [data for _, data in written(delegate.node.data_dir)]
    delegate.node.start()
    last.client.call("resume")

    def done() -> bool:
        return bool(last.client.call("job", job=job)["certified"] == UNITS)

    wait_until("all is certified without the publisher", done)

    net.owner.start()
    assert finished(net.owner.client, job)["settled"] == UNITS
    results = net.folder / "results"
    document("job", "results", job, "--output", results, *where)
    verified = document("verify", results, *where)
    assert (verified["settled"], verified["problems"]) == (UNITS, [])
    assert np.load(results / "outputs" / "000000.npz")["y"].shape == (2, 16)
    report = json.loads((results / "report.json").read_text())
    assert report["key_delegate"] == {"peer": delegate.peer, "keys_given": "complete"}
    assert report["keys_given"][last.peer] == list(range(UNITS)), "these were the delegate's"
    for key in keys_of(net.owner.data_dir, read_manifest(results).manifest):
        assert not any(key in data for data in disk), "a key lies open on the delegate's disk"


def recalled(publisher: NodeProcess, job: str) -> bool:
    publisher.client.call("recall")
    return any(one["id"] == job for one in publisher.client.call("jobs"))


@contextlib.contextmanager
def again(net: SmallNetwork, known: list[str], lost: bool) -> Iterator[NodeProcess]:
    """The publisher once more: in its folder, or with its identity in a new one."""
    if not lost:
        net.owner.start()
        yield net.owner
        return
    folder = net.folder / "again"
    folder.mkdir(mode=0o700)
    shutil.copy2(net.owner.data_dir / "identity.key", folder)
    shutil.rmtree(net.owner.data_dir)
    bootstrap = [part for address in known for part in ("--bootstrap", address)]
    network = ("--network", net.folder / "network.toml", "--listen", LOOPBACK, *bootstrap)
    run = ("run", "--profile", "publisher", "--data-dir", folder)
    with node(folder, *run, *network) as publisher:
        yield publisher
