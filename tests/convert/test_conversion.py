"""Installing, checking and caching. A script stands in for the exporter, which needs torch."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import venv
import zipfile

import numpy as np
import psutil
import pytest
from click.testing import CliRunner

from p2pfleet import P2pfleetError
from p2pfleet.cli.main import cli
from p2pfleet.convert import Converter, checked_export, conversion, environment, find_model, proof
from p2pfleet.tasks.embed import Embed
from tests.support.models.converter import MEANS, TEXTS, cache, expect, model
from tests.tasks.tiny import TABLE, run, softmax, text_model, tokens_of, write

__all__ = ["cache", "model"]


def runs(model):
    return (model.parent / "runs").read_text().splitlines()


def test_a_conversion_is_used_again_until_the_model_changes_or_a_file_is_lost(model, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "secret")
    first = find_model(model, Embed(), Converter())
    np.testing.assert_allclose(run(Embed(), first.onnx.parent, ["red cat"]).rows, MEANS[:1], 1e-5)
    assert find_model(model, Embed(), Converter()) == first
    (variables,) = runs(model)
    assert "HF_HUB_OFFLINE" in variables
    assert "HF_TOKEN" not in variables

    first.file("1_Pooling/config.json").unlink()
    assert find_model(model, Embed(), Converter()).file("1_Pooling/config.json")
    write(model, {"model.safetensors": 1})
    assert find_model(model, Embed(), Converter()) != first
    assert len(runs(model)) == 3


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ([5 * one for one in MEANS], "for a short text, .* cosine 1.00000 .* length"),
        ([MEANS[0], tokens_of(TEXTS["a long text"]).mean(0)], "for a long text, .* cosine 0"),
        ([one[:3] for one in MEANS], "4 numbers, not 3"),
        ([one * np.nan for one in MEANS], "for a short text"),
    ],
)
def test_a_mismatch_is_a_refusal_that_names_it_and_is_not_cached(model, cache, values, words):
    expect(model, task="embed", values=np.array(values).tolist())
    with pytest.raises(P2pfleetError, match=words):
        find_model(model, Embed(), Converter())
    assert [one for one in (cache / "converted").iterdir() if one.is_dir()] == []


def test_labels_and_their_probabilities_are_compared(model):
    shutil.copy(text_model(model.parent / "other", pooled="logits") / "model.onnx", model.parent)
    about = {"architectures": ["BertForSequenceClassification"], "model_type": "bert"}
    write(model, {"config.json": about | {"id2label": dict(enumerate("abcd"))}, "modules.json": []})
    scores = [softmax(TABLE[word]).tolist() for word in (5, 9)]
    for names, words in (
        ("abdc", "the label '[cd]' has the probability"),
        ("abcx", "labels differ"),
    ):
        expect(
            model, task="classify", labels=[list(zip(names, one, strict=True)) for one in scores]
        )
        with pytest.raises(P2pfleetError, match=words):
            find_model(model, None, Converter())
    expect(model, task="classify", labels=[list(zip("abcd", one, strict=True)) for one in scores])
    assert find_model(model, None, Converter()).onnx.exists()


@pytest.mark.parametrize(
    ("theirs", "ends", "words"),
    [
        ({"prompt": [1]}, [9], "other tokens"),
        ({"best": [7, 6]}, [9], "is answered with the token 8, not 6"),
        ({"forced": [4]}, [9], "is answered with the token 9, not 8"),
        ({"sketch": [[0, -1, -2, -3], [0, -1, -2, -3.02]]}, [9], "logits differ by 0.02"),
        ({"sketch": [[0, -1, -2, np.nan]] * 2}, [9], "logits differ by nan"),
        ({}, [9, 4], "end token 4 is lost"),
    ],
)
def test_prompts_answers_logits_and_end_tokens_are_compared(theirs, ends, words):
    def model(unit):
        return {"tokens": unit["prompt"][-1:] + 5, "sketch": np.array([[0, -1, -2, -3]])}

    ours = {"end_tokens": [9]}, {"prompt": np.array([1, 2])}, model
    right = {"prompt": [1, 2], "forced": [3], "best": [7, 8], "sketch": [[0, -1, -2, -3]] * 2}
    assert proof._follow({"answers": [right], "end_tokens": [9]}, 0, "it", *ours) == 0
    with pytest.raises(proof.Mismatch, match=words):
        proof._follow({"answers": [right | theirs], "end_tokens": ends}, 0, "it", *ours)


def test_an_exporter_that_fails_hangs_or_is_interrupted_leaves_nothing(model, cache, monkeypatch):
    def interrupt(step):
        if step.startswith("converting"):
            raise KeyboardInterrupt

    before = psutil.Process().children()
    checked_export.EXPORTER.write_text("raise SystemExit('its weights lack 2 tensors')")
    with pytest.raises(P2pfleetError, match="cannot be converted: its weights lack 2 tensors"):
        find_model(model, Embed(), Converter())
    checked_export.EXPORTER.write_text("import time; time.sleep(9000)")
    with pytest.raises(KeyboardInterrupt):
        find_model(model, Embed(), Converter(status=interrupt))
    monkeypatch.setattr(checked_export, "EXPORT_S", 0)
    with pytest.raises(P2pfleetError, match="does not finish"):
        find_model(model, Embed(), Converter())
    assert set(psutil.Process().children()) <= set(before)
    assert [one for one in (cache / "converted").iterdir() if one.is_dir()] == []


def test_the_command_writes_a_folder_that_is_a_model_and_overwrites_nothing(model):
    target = model.parent / "new" / "onnx-model"
    done = CliRunner().invoke(cli, ["convert", str(model), str(target), "--json"])
    assert json.loads(done.stdout)["distances"].keys() == TEXTS.keys()
    np.testing.assert_allclose(run(Embed(), target, ["red cat"]).rows, MEANS[:1], 1e-5)
    again = CliRunner().invoke(cli, ["convert", str(model), str(target)])
    assert (again.exit_code, "not an empty folder" in again.stderr) == (2, True)


def test_assumed_pooling_is_warned_of_at_every_use(model):
    folder = find_model(model, Embed(), Converter()).onnx.parent
    assert run(Embed(), folder, ["red"]).files.assumptions == ()
    write(folder, {conversion.RECORD: {"assumes_pooling": True}})
    assert "assumes mean pooling" in run(Embed(), folder, ["red"]).files.assumptions[0]


def test_a_cached_conversion_whose_weights_were_not_rounded_is_warned_of(model):
    first, warnings = find_model(model, Embed(), Converter()), []
    record = json.loads(first.file(conversion.RECORD).read_bytes())
    write(first.onnx.parent, {conversion.RECORD: record | {"precision": "int8", "rounding": 2}})
    assert find_model(model, Embed(), Converter(warn=warnings.append)) == first
    assert "larger than int8 implies: 100%" in warnings[0]


def publish_wheel(index, name, version="1"):
    """Put a package into a folder that pip can read as an index, and return its hash."""
    (index / name).mkdir(parents=True)
    wheel = index / name / f"{name}-{version}-py3-none-any.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr(f"{name}.py", "")
        info = f"{name}-{version}.dist-info"
        archive.writestr(
            f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
        )
        archive.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        archive.writestr(f"{info}/RECORD", "")
    (index / name / "index.html").write_text(f'<a href="{wheel.name}">{wheel.name}</a>')
    return hashlib.sha256(wheel.read_bytes()).hexdigest()


@pytest.mark.parametrize(
    ("build", "index", "published"),
    [("+cpu", "pytorch", "1+cpu"), ("", "pypi", "1"), ("+cpu", "pypi", "1")],
    ids=["Linux", "others", "Linux without PyTorch's index"],
)
def test_the_environment_is_installed_once_after_asking_and_only_as_pinned(
    tmp_path, cache, monkeypatch, build, index, published
):
    publish_wheel(tmp_path / index, "torch", published)
    digest = publish_wheel(tmp_path / "pypi", "exporter")
    for name in [name for name in os.environ if name.startswith("PIP_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PIP_INDEX_URL", (tmp_path / "pypi").as_uri())
    monkeypatch.setattr(environment, "CPU_BUILD", build)
    monkeypatch.setattr(environment, "TORCH", ("torch==1",))
    monkeypatch.setattr(environment, "TORCH_INDEX", (tmp_path / "pytorch").as_uri())
    monkeypatch.setattr(environment, "REQUIREMENTS", tmp_path / "pins.txt")
    environment.REQUIREMENTS.write_text(f"exporter==1 --hash=sha256:{'0' * 64}")
    agreeing = Converter(lambda question: "400 MB" in question)

    with pytest.raises(P2pfleetError, match=r"400 MB.*add --yes"):
        Converter().python("m")
    assert not cache.exists()
    with pytest.raises(P2pfleetError, match=r"cannot be installed: .*HASHES"):
        agreeing.python("m")
    assert [one for one in cache.iterdir() if one.is_dir()] == []

    environment.REQUIREMENTS.write_text(f"exporter==1 --hash=sha256:{digest}")
    if not published.endswith(build):
        with pytest.raises(P2pfleetError, match=r"small build.* 3 GB.*add --yes"):
            agreeing.python("m")
        agreeing = Converter(lambda question: True)
    python = agreeing.python("m")
    subprocess.run([python, "-I", "-c", "import exporter, torch"], check=True)
    assert Converter().python("m") == python


@pytest.mark.long
def test_peft_is_added_to_an_installed_converter_only_as_pinned(tmp_path, cache, monkeypatch):
    digest, python = publish_wheel(tmp_path / "pypi", "tuner"), cache / "converter/bin/python"
    venv.create(python.parents[1], symlinks=True)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path / "pypi" / "tuner"))
    monkeypatch.setattr(environment, "PEFT_REQUIREMENTS", pins := tmp_path / "pins.txt")
    pins.write_text(f"tuner==1 --hash=sha256:{'0' * 64}")
    for _ in range(2):
        with pytest.raises(P2pfleetError, match=r"peft.* cannot be installed: .*HASHES"):
            Converter().peft(python)
    pins.write_text(f"tuner==1 --hash=sha256:{digest}")
    assert (Converter().peft(python) / "tuner.py").exists()
    shutil.rmtree(tmp_path / "pypi")
    assert (Converter().peft(python) / "tuner.py").exists()


@pytest.mark.long
def test_the_converter_fits_the_default_path_limit_of_windows(tmp_path, cache):
    """This downloads its wheels for Windows."""
    pins = re.findall(r"(?m)^\w[^ ]*==[^ ]+", environment.REQUIREMENTS.read_text())
    wanted = [pin for pin in pins if not pin.startswith(("torchvision=", "httpx2-jsfetch="))]
    pip = [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "--only-binary", ":all:"]
    target = ["--platform", "win_amd64", "--python-version", "3.14", "--dest", tmp_path / "wheels"]
    subprocess.run([*pip, *target, *wanted, *environment.TORCH], check=True)
    # The longest logon name and domain, and the number that Windows adds if the folder exists.
    account = f"{'n' * 20}.{'d' * 15}.000"
    folder = environment._folder().name
    place = f"C:/Users/{account}/AppData/Local/p2pfleet-cache/{folder}/Lib/site-packages/"

    paths = []
    for wheel in (tmp_path / "wheels").iterdir():
        with zipfile.ZipFile(wheel) as archive:
            paths += [place + name for name in archive.namelist()]

    assert f"{place}torch/__init__.py" in paths
    assert [one for one in paths if len(one) > 259 or one.rindex("/") > 247] == []
