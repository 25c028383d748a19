"""``verify`` names each file of a results folder that the publisher did not sign."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from p2pfleet.core.errors import ExitCode
from tests.cli.conftest import document

RELEASED = Path(__file__).parents[2] / "compat" / "data" / "0.2.0" / "closed-network"


@pytest.fixture
def verify(invoke):
    folder = shutil.copytree(RELEASED, Path("results"))
    publisher = json.loads((folder / "manifest.json").read_text())["signer"]
    return lambda *options: invoke("verify", folder, "--publisher", publisher, *options)


@pytest.mark.parametrize(
    ("name", "fails"),
    [
        ("labels.csv", True),
        ("Labels.CSV.gz", True),
        ("failures.jsonl", True),
        (".hidden/more/all.parquet", True),
        ("outputs/.000000.npz", True),
        ("outputs/._000001.npz", True),
        ("outputs/more/000000.npz", True),
        ("outputs/notes", True),
        ("outputs/.DS_Store", False),
        ("README.md", False),
        ("docs/.notes.txt", False),
        ("malformed/000001.bin", False),
    ],
)
def test_an_added_file_is_named_and_fails_if_it_looks_like_a_result(verify, name, fails):
    assert document(verify("--json"))["unsigned_files"] == []
    Path("results", name).parent.mkdir(parents=True, exist_ok=True)
    Path("results", name).write_text("invented")
    result = verify()
    assert result.exit_code == (ExitCode.FAILED if fails else ExitCode.OK)
    assert f"not signed  {name}\n" in result.stdout
    assert name in document(verify("--json"))["unsigned_files"]


def test_links_are_named_and_followed_only_under_a_signed_name(verify):
    Path("results/outputs").rename("elsewhere")
    Path("results/outputs").symlink_to(Path("elsewhere").absolute())
    Path("results/dangling").symlink_to("nowhere")
    result = verify("--json")
    assert (result.exit_code, document(result)["unsigned_files"]) == (ExitCode.OK, ["dangling"])
    Path("results/loop").symlink_to(".")
    Path("elsewhere/.0.npz").symlink_to("000001.npz")
    found = document(verify("--json"))
    assert found["unsigned_files"] == ["dangling", "loop", "outputs/.0.npz"]
    assert len(found["problems"]) == 2
