"""The check of a repository's own ONNX file. A script stands in for the library."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

import numpy as np
import onnx
import pytest
from click.testing import CliRunner
from onnx import TensorProto, numpy_helper

from p2pfleet import P2pfleetError
from p2pfleet.cli.main import cli
from p2pfleet.convert import Converter, checked_export, environment, find_model, proof, published
from p2pfleet.tasks.embed import Embed
from tests.support.models.checkpoints import MODULES
from tests.support.models.hub import hub  # noqa: F401
from tests.tasks.tiny import TABLE, node, run, text_model, tokens_of, write

TEXTS = {"a short text": "red cat", "another text": "dog blue"}
MEANS = [tokens_of(text).mean(0).tolist() for text in TEXTS.values()]
STAND_IN = """
import json, shutil, sys
from pathlib import Path
here, (kind, source, target, probes) = Path(__file__).parent, map(Path, sys.argv[1:])
only_records = json.loads(probes.read_bytes()).get("record_only")
with (here / "runs").open("a") as runs:
    print("record" if only_records else "convert", file=runs)
shutil.copy(here / "checks.json", probes.parent)
if not only_records:
    shutil.copy(here / "right.onnx", target / "model.onnx")
"""


class Setting:
    """The model org/name on the mock of the hub, with weights and a right ONNX file."""

    def __init__(self, hub, folder):  # noqa: F811
        self.hub, self.here, self.installed = hub, folder, True
        self.folder = write(text_model(folder / "tiny"), {
            "model.safetensors": 0,
            "config.json": {"model_type": "bert", "max_position_embeddings": 12},
            "modules.json": MODULES,
            "1_Pooling/config.json": {"pooling_mode": "mean"},
        })  # fmt: skip
        shutil.copy(self.folder / "model.onnx", folder / "right.onnx")
        write(folder, {"checks.json": [{"task": "embed", "probes": "texts", "values": MEANS}]})
        (folder / "runs").touch()
        files = (one for one in self.folder.rglob("*") if one.is_file())
        hub.files = {one.relative_to(self.folder).as_posix(): one.read_bytes() for one in files}

    def with_table(self, table):
        """Return the ONNX file with other weights."""
        model = onnx.load(self.here / "right.onnx")
        model.graph.initializer[0].CopyFrom(numpy_helper.from_array(table, "stored"))
        model.graph.node.insert(0, node("Cast", ["stored"], ["table"], to=TensorProto.FLOAT))
        return model.SerializeToString()

    def find(self, spec="hf:org/name", agreed=False):
        """Return the vector of a text, and keep the verdict and the notes."""
        self.notes, fields = [], {}
        converter = Converter(agreed=agreed, note=self.notes.append, record=fields.__setitem__)
        self.found = find_model(spec, Embed(), converter)
        self.verdict = fields.get("model_check")
        return run(Embed(pooling="mean"), self.found.onnx, ["red cat"]).rows[0]

    def runs(self):
        return (self.here / "runs").read_text().split()

    def python(self, converter):
        self.installed = self.installed or converter.agrees("Install it?")
        assert self.installed
        return Path(sys.executable)


@pytest.fixture
def setting(hub, tmp_path, monkeypatch):  # noqa: F811
    made = Setting(hub, tmp_path)
    (tmp_path / "exporter.py").write_text(STAND_IN)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "ours"))
    monkeypatch.setattr(checked_export, "EXPORTER", tmp_path / "exporter.py")
    monkeypatch.setattr(Converter, "python", lambda converter, _: made.python(converter))
    monkeypatch.setattr(environment, "POLL_S", 0.01)
    monkeypatch.setattr(proof, "TEXTS", TEXTS)
    return made


def is_right(vector):
    return np.allclose(vector, MEANS[0], atol=1e-6)


def test_a_right_file_is_checked_once_and_used(setting):
    assert is_right(setting.find())
    setting.installed = setting.hub.reachable = False
    assert is_right(setting.find())

    assert setting.runs() == ["record"]
    assert (setting.verdict["status"], setting.notes) == ("passed", [])
    assert setting.verdict["distances"].keys() == TEXTS.keys()
    assert setting.found.repository is not None


def test_a_wrong_file_is_replaced_by_a_conversion_at_every_use(setting):
    setting.hub.files["onnx/other.onnx"] = setting.with_table(TABLE * np.float32(1.01))
    setting.find()
    for _ in range(2):
        assert is_right(setting.find("hf:org/name/other.onnx"))
        assert setting.verdict["status"] == "failed"
        assert "for a short text" in setting.notes[0]
        assert "converted instead" in setting.notes[0]
    assert setting.runs() == ["record", "record", "convert"]


def test_a_folder_is_checked_again_when_a_file_changes(setting):
    setting.find(setting.folder)
    assert setting.verdict["status"] == "passed"
    (setting.folder / "model.onnx").write_bytes(setting.with_table(-TABLE))

    assert is_right(setting.find(setting.folder))
    assert not is_right(setting.find(setting.folder / "model.onnx"))
    assert setting.verdict["status"] == "unchecked"


@pytest.mark.parametrize("file", ["", "model.onnx"])
def test_a_users_export_is_called_unchecked_and_a_checked_conversion_is_not(setting, file):
    setting.find(text_model(setting.here / "export") / file)
    assert (setting.verdict["status"], setting.notes) == ("unchecked", [setting.verdict["message"]])
    assert "not checked against its library" in setting.notes[0]

    (setting.folder / "model.onnx").unlink()
    setting.find(setting.folder)
    converted = shutil.copytree(setting.found.onnx.parent, setting.here / "converted")
    setting.find(converted / file)
    assert (setting.verdict, setting.notes) == (None, [])
    (converted / "model.onnx").write_bytes(setting.with_table(-TABLE))
    setting.find(converted / file)
    assert setting.verdict["status"] == "unchecked"


def test_a_named_file_beside_an_adapter_is_said_to_lack_it(setting):
    setting.hub.files["adapter_model.safetensors"] = b""
    write(setting.folder, {"adapter_model.safetensors": 0})
    for spec in ("hf:org/name/model.onnx", setting.folder / "model.onnx"):
        setting.find(spec)
        assert setting.verdict["status"] == "unchecked"
        assert "may lack the adapter" in setting.notes[0]


@pytest.mark.parametrize(("factor", "status"), [(1.05, "lossy"), (-1, "failed")])
def test_the_loss_of_a_quantised_file_is_reported_up_to_a_limit(setting, factor, status):
    setting.hub.files["model.onnx"] = setting.with_table((TABLE * factor).astype(np.float16))

    assert is_right(setting.find()) == (status == "failed")
    assert setting.verdict["status"] == status
    assert ("by up to 5.0%" in setting.notes[0]) == (status == "lossy")


def test_with_an_auto_map_neither_of_two_different_models_is_used(setting):
    config = json.loads(setting.hub.files["config.json"])
    config["auto_map"] = {"AutoModel": "modeling_bert.BertModel"}
    setting.hub.files["config.json"] = json.dumps(config).encode()
    setting.hub.files["model.onnx"] = setting.with_table(-TABLE)

    with pytest.raises(P2pfleetError, match="Either may be wrong"):
        setting.find()
    assert setting.runs() == ["record"]


@pytest.mark.parametrize("obstacle", ["not installed", "1 MB"])
def test_nothing_large_is_fetched_for_the_check_unless_agreed(setting, monkeypatch, obstacle):
    setting.installed = obstacle != "not installed"
    setting.hub.files["model.safetensors"] *= 10**6
    if setting.installed:
        monkeypatch.setattr(published, "UNASKED_BYTES", 10**5)

    assert is_right(setting.find())
    assert setting.verdict["status"] == "unchecked"
    assert all(words in setting.notes[0] for words in ("not checked", obstacle, "add --yes"))
    assert "model.safetensors" not in setting.hub.downloaded

    setting.find(agreed=True)
    assert setting.verdict["status"] == "passed"


@pytest.mark.parametrize(
    ("files", "spec", "words"),
    [
        ({"model.safetensors": None}, "", "exported from"),
        ({"config.json": b'{"model_type": "home_made"}'}, "", "home_made"),
        ({f"large/{one}": one for one in ("model.onnx", "tokenizer.json")}, "/large", "another"),
    ],
)
def test_a_file_with_nothing_to_compare_is_used_with_a_note(setting, files, spec, words):
    changed = setting.hub.files | files
    setting.hub.files = {name: changed.get(one, one) for name, one in changed.items() if one}

    setting.find(f"hf:org/name{spec}", agreed=True)

    assert (setting.verdict["status"], setting.runs()) == ("unchecked", [])
    assert words in setting.notes[0]


def test_a_library_that_fails_is_asked_again_only_on_request(setting):
    (setting.here / "checks.json").rename(setting.here / "later")
    for _ in range(2):
        assert is_right(setting.find())
        assert "not checked" in setting.notes[0]
    (setting.here / "later").rename(setting.here / "checks.json")

    setting.find(agreed=True)
    assert (setting.verdict["status"], setting.runs()) == ("passed", ["record"] * 2)


def test_weights_that_cannot_be_fetched_leave_the_file_unchecked_only_meanwhile(setting):
    setting.installed = False
    setting.find()
    setting.installed, setting.hub.reachable = True, False
    assert is_right(setting.find())
    assert "model.safetensors is not in the cache" in setting.notes[0]

    setting.hub.reachable = True
    setting.find()
    assert setting.verdict["status"] == "passed"


@pytest.mark.e2e
def test_the_command_says_so_without_failing_strict(setting, monkeypatch):
    setting.installed = False
    monkeypatch.chdir(setting.here)
    Path("in.csv").write_text("text\nred cat\n")
    words = "embed hf:org/name in.csv --output out.csv --local --strict --json"

    done = CliRunner().invoke(cli, words.split())

    document = json.loads(done.stdout)
    assert (done.exit_code, document["warnings"]) == (0, [])
    assert document["model_check"]["status"] == "unchecked"
    assert f"note: {document['model_check']['message']}" in done.stderr
