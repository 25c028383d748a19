"""Finding an adapter's base and files, and caching the result. A script stands in for peft."""

from __future__ import annotations

import hashlib
import json
import shutil

import pytest

from p2pfleet import P2pfleetError
from p2pfleet.convert import Converter, adapter_merge, find_model, staging
from p2pfleet.convert.checkpoint import Checkpoint
from p2pfleet.models import open_repository
from p2pfleet.tasks.embed import Embed
from tests.support.models.checkpoints import (
    LLAMA,
    TEXT,
    WEIGHTS,
    adapter,
    config,
    publish,
    quantised,
)
from tests.support.models.converter import cache, model  # noqa: F401
from tests.support.models.hub import COMMIT, hub  # noqa: F401
from tests.tasks.tiny import write


def naming(base, **settings):
    return adapter(base_model_name_or_path=str(base), **settings)


def opened(spec):
    return Checkpoint(open_repository(spec))


def test_the_base_is_a_revision_on_the_hub_or_a_folder(hub, tmp_path, monkeypatch):  # noqa: F811
    (elsewhere := tmp_path / "some" / "where").mkdir(parents=True)
    monkeypatch.chdir(elsewhere)  # a relative name is looked up here too
    publish(hub, LLAMA | WEIGHTS)
    folder = write(tmp_path / "tuned", naming("org/name", revision="v2"))
    assert (opened(folder).adapter.base.spec, hub.revisions) == ("hf:org/name@v2", ["v2"])
    assert hub.downloaded == {"config.json"}

    base = write(tmp_path / "base", LLAMA | WEIGHTS)
    for name in (base, "../base", "base"):
        found = opened(write(folder, naming(name))).repository
        assert found.fetch("model.safetensors").resolve().parent == base
    write(base, quantised("bitsandbytes"))
    with pytest.raises(P2pfleetError, match=r"its base model .* quantised.* 16-bit"):
        opened(folder)


@pytest.mark.parametrize("name", ["{}/private", "private", "./private", "~/private"])
def test_an_adapter_on_the_hub_cannot_name_a_folder(hub, tmp_path, monkeypatch, name):  # noqa: F811
    write(tmp_path / "private", LLAMA | WEIGHTS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    publish(hub, naming(name.format(tmp_path)))
    with pytest.raises(P2pfleetError, match=r"no other model on the hub|hf:private does not exist"):
        opened("hf:org/name")


def test_weights_on_the_hub_beside_an_adapter_do_not_stand_in_for_its_base(hub):  # noqa: F811
    publish(hub, LLAMA | WEIGHTS | naming("org/other"))  # they may be merged already
    with pytest.raises(P2pfleetError, match="needs its base model: hf:org/other"):
        opened("hf:org/name")


def test_the_adapters_tokenizer_and_template_replace_all_of_the_bases(tmp_path):
    more = dict.fromkeys(("chat_template.jinja", "added_tokens.json", "tokenizer.model"), "")
    base = write(tmp_path / "base", LLAMA | WEIGHTS | more)
    own = TEXT | {"tokenizer_config.json": {"chat_template": "its own"}}
    found = opened(write(tmp_path / "tuned", naming(base) | own))
    origins = {file: found.repository.fetch(file).parent.name for file in found.settings}
    assert origins == {"config.json": "base"} | dict.fromkeys(own, "tuned")


@pytest.fixture
def merges(tmp_path, monkeypatch):
    """Return how often the merger has run."""
    (tmp_path / "merger.py").write_text("open(__file__ + '.runs', 'a').write('.')")
    monkeypatch.setattr(adapter_merge, "MERGER", tmp_path / "merger.py")
    monkeypatch.setattr(Converter, "peft", lambda *_: tmp_path)
    return lambda: len((tmp_path / "merger.py.runs").read_text())


@pytest.mark.usefixtures("model", "merges")
def test_the_merge_keeps_what_the_trial_wrote_into_the_configuration(tmp_path, cache):  # noqa: F811
    def multimodal(**text):
        return config("Gemma3ForConditionalGeneration", "gemma3", text_config=text)

    files = multimodal(vocab_size=8, max_position_embeddings=9000) | TEXT | WEIGHTS | adapter()
    found = opened(write(tmp_path / "tuned", files))
    staging.stage_settings(found, cache)
    write(cache / "target", {"config.json": {"vocab_size": 8, "max_position_embeddings": 512}})
    write(cache / "source", multimodal(vocab_size=9, max_position_embeddings=9000))  # as merged
    staging.stage_weights(found, Converter(), cache)
    written = json.loads((cache / "target" / "config.json").read_bytes())
    assert written == {"vocab_size": 9, "max_position_embeddings": 512}


def folder_of(spec):
    return find_model(spec, Embed(), Converter()).onnx.parent.name


def folder_in_0_5_0(revision):
    return hashlib.sha256(f"1 text encoder {revision}".encode()).hexdigest()[:16]


def test_conversions_of_0_5_0_are_used_unless_they_ignored_an_adapter(hub, model, merges):  # noqa: F811
    files = {
        one.relative_to(model).as_posix(): one.read_bytes() for one in sorted(model.rglob("*.json"))
    } | {"model.safetensors": b"0"}
    parts = b"".join(name.encode() + hashlib.sha256(data).digest() for name, data in files.items())
    old = {
        model: folder_in_0_5_0(f"sha256:{hashlib.sha256(parts).hexdigest()}"),
        "hf:org/name": folder_in_0_5_0(f"org/name@{COMMIT}"),
    }
    hub.files = files
    assert {spec: folder_of(spec) for spec in old} == old

    write(model, adapter())
    shutil.copy(model.parent / "model.onnx", model)  # an export of the base
    hub.files |= {name: (model / name).read_bytes() for name in (*adapter(), "model.onnx")}
    assert set(map(folder_of, old)).isdisjoint(old.values())
    assert merges() == 2


def test_a_change_of_the_adapter_or_of_its_base_is_merged_again(model, merges):  # noqa: F811
    tuned = write(model.parent / "tuned", naming(model))
    for count, (folder, files) in enumerate([
        (tuned, {}), (tuned, {"adapter_model.safetensors": 1}),
        (tuned, naming(model, lora_alpha=2)), (model, {"model.safetensors": 1}),
    ], 1):  # fmt: skip
        write(folder, files)
        assert folder_of(tuned) == folder_of(tuned)
        assert merges() == count


def test_an_adapter_without_its_weights_is_warned_of(model):  # noqa: F811
    warnings = []
    find_model(write(model, {"adapter_config.json": {}}), Embed(), Converter(warn=warnings.append))
    assert "no adapter is merged" in warnings[0]
