"""Jobs whose weights travel beside the model, on real nodes."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

import numpy as np
import onnx
import onnxruntime as ort
import psutil
import pytest

from p2pfleet import Client
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.model.decoding import Decoding
from tests.e2e.local import document, finished
from tests.e2e.small_network import small_network
from tests.generation.networks import answers, publish, volunteer
from tests.generation.tiny import Plain, decoder
from tests.support.waiting import wait_until
from tests.tasks.tiny import text_model, tokens_of, unit
from tests.weights.models import (
    WIDTH,
    chain,
    chained,
    int4_stack,
    lowered_publisher,
    with_side_file,
)

pytestmark = pytest.mark.e2e

MIB = 2**20


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with small_network(tmp_path_factory.mktemp("weights")) as network:
        lowered_publisher(network)
        for _ in range(2):
            volunteer(network)
        yield network


def rows(folder, count, width):
    found = np.random.default_rng(0).random((count, 1, width), np.float32)
    for number, row in enumerate(found):
        np.save(folder / f"{number}.npy", row)
    return found, [folder / f"{number}.npy" for number in range(count)]


def check_results(net, job, folder, given, layers):
    net.owner.client.call("results", job=job, output=str(folder / "results"))
    for file, row in zip(sorted(folder.glob("results/outputs/*.npz")), given, strict=True):
        with np.load(file) as found:
            np.testing.assert_array_equal(found[f"x{layers}"], chained(row, layers))


def test_a_job_is_audited_inspected_and_removed(net, tmp_path):
    given, files = rows(tmp_path, 4, 256)
    job = net.submit(chain(tmp_path, 3, 256), files, quorum=2, audit=1.0, batch=2)
    assert finished(net.owner.client, job)["settled"] == 4
    check_results(net, job, tmp_path, given, 3)
    ran = document("unit", "run", job, "1", "--data-dir", net.owner.data_dir)
    assert (ran["fault"], ran["agrees"]) == (None, True)
    assert ran["model"]["bytes"] > 3 * 4 * 256 * 256
    removed = document("job", "remove", job, "--yes", "--data-dir", net.owner.data_dir)
    assert removed["freed_bytes"] > 3 * 4 * 256 * 256


def test_a_decoder_generates_as_plain_onnxruntime(net, tmp_path):
    model, prompts = decoder(layout="genai"), [[1, 2, 3], [9, 8]]
    job = publish(net, with_side_file(model, tmp_path / "m.onnx"), prompts, Decoding(8))
    assert finished(net.owner.client, job)["settled"] == 2
    assert answers(net, job, 2) == [Plain(model).greedy(prompt, 8) for prompt in prompts]


def test_embed_takes_the_weights_along(net, store, tmp_path):
    folder = text_model(tmp_path / "tiny")
    (path,) = folder.rglob("*.onnx")
    model = onnx.load(path)
    for tensor in model.graph.initializer:
        if len(tensor.dims) == 2:  # the embedding table, with unused rows to make it large
            table = np.pad(onnx.numpy_helper.to_array(tensor), [(0, 1024), (0, 0)])
            tensor.CopyFrom(onnx.numpy_helper.from_array(table, tensor.name))
    with_side_file(model, path)
    with Client(data_dir=net.owner.data_dir) as client:
        found = client.embed(folder, ["red", "green cat"], quorum=2)
    expected = [unit(tokens_of(text).mean(0)) for text in ("red", "green cat")]
    np.testing.assert_allclose(found, expected, atol=1e-5)


def peak_mib(pid, field="VmHWM"):
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) // 1024 for line in lines if line.startswith(field))


def weights_mib(pid):
    size = 0
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):
            if str(link.readlink()).startswith("/memfd:p2pfleet-weights"):
                size += link.stat().st_size
    return size // MIB


def test_a_volunteer_with_two_slots_maps_the_files_of_an_int4_model(tmp_path):
    given, files = rows(tmp_path, 6, WIDTH)
    model = int4_stack(tmp_path / "m.onnx", 4)  # 10 MiB, and 8 MiB packed
    with small_network(tmp_path / "net") as net:
        lowered_publisher(net)
        one = volunteer(net, slots=2, memory_mb=128, total_memory_mb=230)
        job = net.submit(model, files, quorum=1, own_cores=0, memory_mb=128, batch=1)
        assert finished(net.owner.client, job)["settled"] == 6
        net.owner.client.call("results", job=job, output=str(tmp_path / "results"))
        opened = [file.path for file in psutil.Process(one.process.pid).open_files()]
        assert sum("blobs" in Path(path).parts for path in opened) >= 128
        assert weights_mib(one.process.pid) == 0
    plain = ort.InferenceSession(model)
    for file, row in zip(sorted(tmp_path.glob("results/outputs/*.npz")), given, strict=True):
        with np.load(file) as found:
            np.testing.assert_array_equal(found["x4"], plain.run(None, {"x0": row})[0])


@pytest.mark.long
def test_a_model_of_2_5_gib_completes_on_two_volunteers(tmp_path):
    """Prints the peak memory of each node. Needs about 10 GiB of memory and of disk."""
    try:
        given, files = rows(tmp_path, 8, 4096)
        model = chain(tmp_path, 40, 4096)
        with small_network(tmp_path / "net") as net:
            net.owner.client = ControlClient(net.owner.data_dir)  # as patient as the commands
            small = net.volunteer()
            job = net.submit(model, files, quorum=2)
            waiting = wait_until(
                "the default volunteer is told apart",
                lambda: (
                    "memory_mb" in str(found := net.owner.client.call("job", job=job)) and found
                ),
            )["waiting"]
            print(waiting["summary"], waiting["advice"])
            assert "2,560 MiB" in waiting["advice"]
            assert "memory_mb = 3072" in waiting["advice"]
            large = [volunteer(net, memory_mb=3072) for _ in range(2)]
            private, shared = dict.fromkeys(large, 0), dict.fromkeys(large, 0)

            def over():
                for one in large:
                    shared[one] = max(shared[one], weights_mib(one.process.pid))
                    with contextlib.suppress(OSError, StopIteration):
                        now = sum(peak_mib(child.pid, "RssAnon") for child in one.children())
                        private[one] = max(private[one], now)
                return net.owner.client.call("job", job=job)["settled"] == 8

            wait_until("all units are settled", over, 900)
            check_results(net, job, tmp_path, given, 40)
            print("publisher: node", peak_mib(net.owner.client.call("ping")["pid"]), "MiB")
            for one in large:
                node = peak_mib(one.process.pid)
                print(f"volunteer: node {node}, weights {shared[one]}, children {private[one]} MiB")
                assert shared[one] == 2560
                assert node < 512
                assert 0 < private[one] < 256
            assert peak_mib(small.process.pid) < 512
    finally:
        shutil.rmtree(tmp_path)
