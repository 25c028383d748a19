"""The scripts of jobs in ``testnet/jobs``, as a person runs them: real nodes, certified answers."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from p2pfleet.core.errors import ExitCode
from p2pfleet.resources import resource_path
from tests.e2e.local import p2pfleet
from tests.support.e2e.jobs import script

sys.path.append(str(Path(__file__).parents[3] / "testnet" / "jobs" / "seti"))

from observation import Tone, synthesise, write_filterbank


@pytest.mark.long
@pytest.mark.e2e
def test_search_finds_the_signals_of_a_file_and_draws_them(tmp_path: Path) -> None:
    tones = [Tone(1000, 49, 75.0), Tone(8180, 353, 60.0), Tone(13_000, -7, 50.0)]
    write_filterbank(tmp_path / "night.fil", synthesise(16_384, tones, 2))
    folder = tmp_path / "found"
    words = ("--nodes", "2", "--unit-channels", "8192", "--output", folder)
    code, document, said = script("seti", "search.py", tmp_path / "night.fil", *words)
    assert code == 0, said
    found = [(hit["channel"], hit["drift_channels"]) for hit in document["hits"]]
    assert found == [(1000, 49), (8180, 353), (13_000, -7)]
    assert document["units"] == 2
    assert json.loads((folder / "hits.json").read_text()) == document["hits"]
    assert (folder / "hits.svg").read_text().count("<image") == 3
    assert "night.fil" in (folder / "hits.svg").read_text()
    verified = p2pfleet("verify", folder / "results")
    assert verified.returncode == 0, verified.stderr


@pytest.mark.e2e
def test_an_interrupted_search_leaves_no_process(tmp_path: Path) -> None:
    folder = tmp_path / "found"
    search = resource_path("testnet", "jobs", "seti", "search.py")
    with subprocess.Popen(
        [sys.executable, search, "--nodes", "2", "--output", folder],
        stderr=subprocess.PIPE, text=True, start_new_session=True,
    ) as process:  # fmt: skip
        assert process.stderr is not None
        said, started = [], []
        for line in process.stderr:
            said.append(line)
            if "units done" in line:
                started = psutil.Process(process.pid).children(recursive=True)
                os.killpg(process.pid, signal.SIGINT)
                break
        said += process.stderr.readlines()
        assert process.wait(60) == ExitCode.INTERRUPTED, said
    assert any("error: interrupted." in line for line in said)
    assert len(started) >= 2, "the volunteers were running"
    assert not psutil.wait_procs(started, timeout=10)[1]


@pytest.mark.e2e
@pytest.mark.long
def test_volunteers_learn_what_one_process_learns_although_one_lies(tmp_path: Path) -> None:
    folder = tmp_path / "learned"
    code, document, said = script("train-digits", "train.py", "--rounds", "3", "--output", folder)
    assert code == 0, said
    assert document["rounds"] == 3
    assert document["same_to_the_bit"]
    assert sorted(document["losses"], reverse=True) == document["losses"]
    assert "<svg" in (folder / "loss.svg").read_text()


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        (["none.fil"], "none.fil cannot be read"),
        (["--snr", "0"], "'--snr'"),
        (["--picture", "hits.gif"], ".svg or .png"),
        (["--output", "."], "is not empty"),
    ],
)
def test_wrong_use_gets_a_sentence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: list[str], sentence: str
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "something").touch()
    code, document, said = script("seti", "search.py", *words)
    assert code in (1, 2)
    assert sentence in document["error"]["message"]
    assert document["error"]["advice"]
    assert "Traceback" not in said


@pytest.mark.e2e
@pytest.mark.long
def test_identify_finds_the_types_of_files_as_magika_itself_does(tmp_path: Path) -> None:
    folder = tmp_path / "files"
    folder.mkdir()
    data = resource_path("testnet")
    known = {
        "README.md": "markdown", "scenarios/halves.toml": "toml", "jobs/digits/digits.npz": "npz",
        "jobs/digits/digits.onnx": "onnx", "jobs/digits/make.py": "python",
        "jobs/digits/labels.npy": "npy", "days/commuter.jsonl": "jsonl",
    }  # fmt: skip
    for name in known:
        (folder / Path(name).name).write_bytes((data / name).read_bytes())
    (folder / "blank.txt").write_text(" \n" * 50)  # too little to say anything
    code, document, said = script(
        "filetypes", "identify.py", folder, "--nodes", "2", "--output", tmp_path / "found"
    )
    assert code == 0, said
    assert document["files"] == {Path(name).name: label for name, label in known.items()}
    assert document["ok"]
    assert not document["differing"]


@pytest.mark.e2e
@pytest.mark.long
def test_embed_finds_functions_by_what_they_do(tmp_path: Path) -> None:
    """Fetches 86 MB, and gives every volunteer a model of 90 MB."""
    questions = ("the greatest common divisor of two numbers", "break a long text into lines")
    words = ("--nodes", "2", "--output", tmp_path / "found")
    code, document, said = script("embed", "embed.py", *questions, *words)
    assert code == 0, said
    assert document["ok"], "similarities are those that the model's authors published"
    best = [document["answers"][question][0]["function"] for question in questions]
    assert best == ["math.gcd", "textwrap.wrap"]
