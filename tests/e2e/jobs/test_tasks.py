"""``embed`` with real processes: on a network, detached, and with ``--local``."""

from __future__ import annotations

import json
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import numpy as np
import onnx
import psutil
import pyarrow.parquet
import pytest
from onnx import TensorProto, helper, numpy_helper
from tokenizers import Tokenizer, models, pre_tokenizers

from tests.e2e.local import Testnet, p2pfleet, running_testnet
from tests.support.cli.machine import printed
from tests.support.e2e.jobs import JARGON, succeed

pytestmark = pytest.mark.e2e

WORDS = ("[PAD]", "[UNK]", "red", "green", "blue")
VECTORS = np.arange(len(WORDS) * 4, dtype=np.float32).reshape(-1, 4) ** 2
TABLE = "id,text\n007,red green\n008,\n009,blue blue red\n"
EMBED = ("embed", "tiny model", "my texts.csv", "--column", "text", "--pooling", "mean")
CTRL_C_WHILE_SAVING = """
import os, signal, time
from p2pfleet.tables.outputs import joined
from p2pfleet.cli.main import main

def write(stream, *_):
    os.kill(os.getpid(), signal.SIGINT)
    while True:
        stream.write(bytes(2**14))
        time.sleep(0.05)

joined._write = write
main()
"""


@pytest.fixture(scope="module")
def net(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Testnet]:
    with running_testnet(tmp_path_factory.mktemp("tasks") / "the net", 3) as network:
        yield network


@pytest.fixture(autouse=True)
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a folder with a table, and a model that looks up one vector per word."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "my data"))
    Path("my texts.csv").write_text(TABLE)
    Path("tiny model").mkdir()
    tokenizer = Tokenizer(models.WordLevel({word: n for n, word in enumerate(WORDS)}, "[UNK]"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save("tiny model/tokenizer.json")
    tensor = helper.make_tensor_value_info
    graph = helper.make_graph(
        [helper.make_node("Gather", ["vectors", "input_ids"], ["last_hidden_state"])],
        "tiny",
        [tensor(name, TensorProto.INT64, ["n", "t"]) for name in ("input_ids", "attention_mask")],
        [tensor("last_hidden_state", TensorProto.FLOAT, ["n", "t", 4])],
        [numpy_helper.from_array(VECTORS, "vectors")],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    onnx.save(model, "tiny model/model.onnx")


def check_table(file: str) -> None:
    first, empty, last = pyarrow.parquet.read_table(file).to_pylist()
    assert [row["id"] for row in (first, empty, last)] == ["007", "008", "009"]
    assert np.allclose(first["embedding"], VECTORS[[2, 3]].mean(axis=0))
    assert np.allclose(last["embedding"], VECTORS[[4, 4, 2]].mean(axis=0))
    assert (first["error"], empty["embedding"]) == (None, None)
    assert empty["error"]


def test_embed_writes_a_table_and_prints_commands_that_prove_it(net: Testnet) -> None:
    done = succeed(*EMBED, "--no-normalize", "--network", net.network, "--json")

    check_table("my_texts-embeddings.parquet")
    assert json.loads(done.stdout)["rows"] == {"total": 3, "failed": 1}
    assert "2 of 3 rows done, 1 without a result" in done.stderr
    assert not JARGON.search(done.stderr)
    checked = json.loads(succeed(*printed(done.stderr, "verify"), "--json").stdout)
    assert (checked["file"]["rows"], checked["voters"] > 0) == (3, True)


def test_a_private_job_and_its_retry_give_a_file_that_verifies(net: Testnet) -> None:
    Path("my texts.csv").write_text(TABLE + "010,green\n011,red red\n012,blue\n")
    network = ("--network", net.network)
    terms = "--private", "--quorum", "2", "--budget", "2"
    first = p2pfleet(*EMBED, *network, *terms, "--output", "a.csv", "--json")
    assert json.loads(first.stdout)["rows"]["failed"] > 1, first.stderr
    job = json.loads(first.stdout)["job"]["id"]

    succeed("job", "retry", job, *network, "--output", "a.csv")

    checked = json.loads(succeed("verify", "a.csv", "--json").stdout)
    assert (checked["file"]["failed_rows"], len(checked["retries"])) == (1, 1)
    with zipfile.ZipFile("a.csv.evidence") as archive:
        members = {name: archive.read(name) for name in archive.namelist()}
    for secret in (b'"key"', b"keys_given", b"my texts", b"row 1"):
        assert not any(secret in data for data in members.values())
    with zipfile.ZipFile("a.csv.evidence", "w") as archive:
        for name in (name for name in members if not name.startswith("retry/")):
            archive.writestr(name, members[name])
    assert "retry/ is missing" in p2pfleet("verify", "a.csv").stdout


@pytest.mark.long
def test_a_detached_job_gives_the_same_table_later_without_a_node(net: Testnet) -> None:
    done = succeed(*EMBED, "--no-normalize", "--network", net.network, "--detach")
    job = done.stdout.strip()

    succeed("job", "watch", job, "--network", net.network)
    succeed("job", "results", job, "--network", net.network, "--output", "later.parquet")

    check_table("later.parquet")
    succeed("verify", "later.parquet")


def test_local_needs_no_set_up_survives_ctrl_c_and_says_how_to_delete_what_it_keeps(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    temporary = tmp_path_factory.mktemp("tmp")
    monkeypatch.setenv("TMPDIR", str(temporary))
    monkeypatch.setenv("P2PFLEET_LOCAL_DIR", str(temporary / "kept"))
    command = (*EMBED, "--no-normalize", "--local", "--output", "vectors.parquet")

    first = subprocess.run(
        [sys.executable, "-c", CTRL_C_WHILE_SAVING, *command],
        capture_output=True,
        text=True,
        check=False,
    )
    assert first.returncode == 130, first.stderr
    assert "Traceback" not in first.stderr
    assert list(tmp_path.glob("*vectors*")) == []
    done = succeed(*command)

    check_table("vectors.parquet")
    assert "p2pfleet run" not in done.stderr
    succeed("verify", "vectors.parquet")
    assert [path.name for path in (tmp_path / "my data").iterdir()] == ["own-publishers"]
    assert "resuming the job" in done.stderr
    assert "publisher" not in done.stderr
    assert "volunteer" not in first.stderr + done.stderr
    succeed(*done.stderr.partition("to delete: p2pfleet")[2].splitlines()[0].split())
    assert list(temporary.glob("kept/*")) == []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            assert str(temporary) not in " ".join(process.cmdline())


@pytest.mark.long
def test_local_with_a_quorum_is_computed_by_volunteers() -> None:
    options = ("--no-normalize", "--local", "--quorum", "2", "--output", "v.parquet", "--json")
    job = json.loads(succeed(*EMBED, *options).stdout)["job"]
    check_table("v.parquet")
    assert (job["volunteers"], job["basis"]["own"]) == (2, 0)
    assert job["votes"] >= 2
    (kept,) = json.loads(succeed("cache", "list", "--json").stdout)
    assert [path.name for path in Path(kept["path"]).glob("node-*")] == ["node-0"]
    again = json.loads(succeed(*EMBED, *options, "--anew").stdout)["job"]
    assert (again["publisher"], again["volunteers"]) == (job["publisher"], 2)


def test_a_dry_run_takes_the_given_or_the_remembered_upload(net: Testnet, tmp_path: Path) -> None:
    def line(*options: object) -> tuple[float, str]:
        done = succeed(*EMBED, "--network", net.network, *place, "--dry-run", "--json", *options)
        found = json.loads(done.stdout)["line"]
        return found["upload_mbit"], found["source"]

    place = "--data-dir", tmp_path / "publisher"
    assert line("--upload-mbit", "2.5") == (2.5, "given")
    (tmp_path / "publisher" / "line.json").write_text('{"upload_mbit": 7, "measured_ms": 0}')
    assert line() == (7, "measured")


def test_a_job_without_volunteers_says_so_once_and_ends(tmp_path: Path) -> None:
    succeed("network", "create", "empty.toml", "--name", "empty", "--testnet")
    (folder := tmp_path / "publisher").mkdir(mode=0o700)
    (folder / "node.toml").write_text('listen = ["/ip4/127.0.0.1/tcp/0"]\nmdns = false\n')
    place = "--network", "empty.toml", "--data-dir", folder
    terms = "--own-cores", "1", "--audit", "0.1"  # a full audit would ask for no volunteer
    done = succeed(*EMBED, "--no-normalize", *place, *terms, "--output", "v.parquet")
    check_table("v.parquet")
    assert done.stderr.count("no volunteer is connected, so this machine computes the job") == 1
