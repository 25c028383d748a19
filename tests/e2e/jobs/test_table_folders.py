"""Commands on a folder of tables that also holds their output."""

from __future__ import annotations

import json
from pathlib import Path

import pandas as pd
import pytest
from onnx import helper

from p2pfleet.tables.outputs.output_guard import claimed
from tests.e2e.local import p2pfleet
from tests.sound.tiny import info, save_graph
from tests.support.e2e.jobs import succeed
from tests.support.jobs.task_inputs import read
from tests.tasks.tiny import text_model

pytestmark = pytest.mark.e2e
OUTPUT = Path("data/out.csv")


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_LOCAL_DIR", str(tmp_path / "local"))
    Path("data").mkdir()


def test_adding_a_shard_computes_only_its_rows():
    text_model(Path("model"), pooled="logits")
    command = "classify", "model", "data", "--output", OUTPUT, "--local", "--json"
    Path("data/2.csv").write_text("text\n- red cat\nblue dog\ngreen cat\n")
    with claimed(OUTPUT):
        refused = p2pfleet(*command)
    assert refused.returncode == 2
    assert "is writing" in refused.stdout + refused.stderr
    succeed(*command)
    before = pd.read_csv(OUTPUT)
    Path("data/1.csv").write_text("text\ndog dog red\n")

    done = json.loads(succeed(*command).stdout)

    assert (done["rows"]["total"], done["job"]["reused"]) == (4, 3)
    after = pd.read_csv(OUTPUT)
    assert after[1:].to_csv(index=False) == before.to_csv(index=False)
    assert (after["file"][0], after["text"][1]) == ("1.csv", "- red cat")
    assert read(OUTPUT)[0][1] == "- red cat"
    succeed("verify", OUTPUT)


def test_submit_can_be_repeated():
    ends = [info("x", ["n", 1])], [info("y", ["n", 1])]
    save_graph(Path("m.onnx"), [helper.make_node("Neg", ["x"], ["y"])], *ends, 17)
    for number in 1, 2:
        Path(f"data/{number}.csv").write_text(f"x\n{number}\n")
        succeed("submit", "m.onnx", "data", "--output", OUTPUT, "--local")
    assert list(pd.read_csv(OUTPUT)["y"]) == ["[-1.0]", "[-2.0]"]
