"""A large model is described, and perhaps refused, before its weights are downloaded."""

from __future__ import annotations

import json
from pathlib import Path

import httpx2
import pytest

from p2pfleet import Client
from p2pfleet.convert import Converter, find_model
from p2pfleet.convert.footprint import Footprint, parameters, token_bytes
from p2pfleet.convert.preflight import Preflight
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.system import Memory
from p2pfleet.tasks.generate import Generate
from tests.cli.conftest import home, invoke, node  # noqa: F401
from tests.support.models.hub import COMMIT, Hub, hub  # noqa: F401
from tests.support.requests import flat_request

QWEN3_4B = {
    "architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3", "torch_dtype": "bfloat16",
    "hidden_size": 2560, "intermediate_size": 9728, "num_hidden_layers": 36, "head_dim": 128,
    "num_attention_heads": 32, "num_key_value_heads": 8, "vocab_size": 151936,
    "tie_word_embeddings": True,
}  # fmt: skip
QWEN3_8B = QWEN3_4B | {
    "hidden_size": 4096,
    "intermediate_size": 12288,
    "tie_word_embeddings": False,
}
BERT = {"hidden_size": 768, "intermediate_size": 3072, "num_hidden_layers": 12, "vocab_size": 30522}
GB = 10**9
NEW, OLD = 7808, 2048


class Reached(Exception):
    """The command went on to download or convert."""


def memory(monkeypatch, gib):
    monkeypatch.setattr("p2pfleet.convert.preflight.usable_memory", lambda: Memory(gib << 30, 0))


@pytest.fixture
def qwen(hub, monkeypatch, tmp_path):  # noqa: F811
    """A hub that has Qwen3-4B's configuration and tells no sizes, on a machine with 16 GiB."""

    def reached(*_):
        raise Reached

    hub.files = {
        "config.json": json.dumps(QWEN3_4B).encode(), "tokenizer.json": b"{}",
        "model.safetensors": b"",
    }  # fmt: skip
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(Converter, "python", reached)
    monkeypatch.setattr("p2pfleet.convert.conversion._check_disk", lambda *_: None)
    memory(monkeypatch, 16)
    return hub


def capacity(*limits, others=0):
    line = {"upload_mbit": 20.0, "source": "assumed", "model_seconds": 1190.0}
    return {"connected": len(limits) + others, "memory_mb": list(limits), **line}


def attempt(found, precision=None, patient=False):
    """Return the error or "", the warnings and the notes."""
    warnings, notes = [], []

    def tell(more_warnings, more_notes):
        warnings.extend(more_warnings)
        notes.extend(more_notes)

    check = Preflight(flat_request(), found and (lambda _: found), tell, patient)
    with pytest.raises((Reached, P2pfleetError)) as raised:
        find_model("hf:org/name", Generate(), Converter(announce=check), precision)
    error = raised.value
    text = "" if isinstance(error, Reached) else f"{error.message} {error.advice}"
    return text, " ".join(warnings), " ".join(notes)


@pytest.mark.parametrize(
    ("config", "count"), [(QWEN3_4B, 4.02e9), (QWEN3_8B, 8.19e9), (BERT, 109e6)]
)
def test_a_configuration_gives_the_published_number_of_parameters(config, count):
    assert parameters(config) == pytest.approx(count, rel=0.01)


@pytest.mark.parametrize("config", [{}, {"hidden_size": "x", "num_attention_heads": 0}])
def test_a_configuration_without_sizes_gives_none(config):
    assert parameters(config) == 0


def test_the_needs_and_the_volunteers_are_told_before_the_download(qwen):
    error, warnings, notes = attempt(capacity(OLD, NEW, NEW, others=1), "int4")
    assert (error, warnings) == ("", "")
    for fact in (
        "download of 8.0 GB",
        "GB of disk",
        "2 of the 4 volunteers",
        "20 min at 20 Mbit/s",
    ):
        assert fact in notes
    assert "model.safetensors" not in qwen.downloaded


@pytest.mark.parametrize("found", [None, capacity(), capacity(NEW, NEW)])
def test_what_this_machine_cannot_hold_is_refused_with_the_precisions_that_fit(qwen, found):
    error, _, _ = attempt(found)
    assert "at float32 needs about 16.9 GB" in error
    assert "--precision int8" in error
    assert "--precision int4" in error


def test_it_stops_if_no_volunteer_online_can_hold_it_unless_the_user_insists(qwen, monkeypatch):
    memory(monkeypatch, 64)
    error, _, _ = attempt(capacity(NEW, NEW))
    assert "no volunteer online can hold" in error
    assert "--precision int4" in error
    assert "--precision float32" in error
    for insisting in ({"precision": "float32"}, {"patient": True}):
        error, warnings, _ = attempt(capacity(NEW, NEW), **insisting)
        assert not error
        assert "--precision int4" in warnings


@pytest.mark.parametrize(
    ("found", "words"),
    [
        (capacity(), "16 GB and the default settings cannot hold"),
        (capacity(NEW, NEW, 32_000), "only 1 of the volunteers"),
        (capacity(OLD, OLD), "float32. Volunteers allow it with memory_mb = 16"),
        (capacity(32_000, 32_000), ""),
        (None, ""),
    ],
)
def test_otherwise_it_only_warns(qwen, monkeypatch, found, words):
    memory(monkeypatch, 64)
    error, warnings, _ = attempt(found)
    assert not error
    assert words in warnings if words else not warnings


def test_int4_counts_once_for_the_volunteers_that_hold_it_once(qwen):
    qwen.files["config.json"] = json.dumps(QWEN3_8B).encode()
    error, warnings, notes = attempt(capacity(NEW, NEW, NEW) | {"one_copy_mb": [NEW] * 2}, "int4")
    assert (error, warnings) == ("", "")
    assert "6.3 GB of memory on Linux and 9.8 GB elsewhere" in notes
    assert "2 of the 3 volunteers" in notes


@pytest.mark.parametrize(("long", "able"), [(1, 2), (5, 0)])
def test_the_length_of_the_usual_rows_counts(qwen, invoke, node, long, able):  # noqa: F811
    node.answers["capacity"] = lambda _: capacity(NEW, NEW)
    Path("prompts.txt").write_text("Why?\n" * 3 + f"{'word' * 12_000}\n" * long)
    said = invoke("generate", "hf:org/name", "prompts.txt", "--precision", "int4").stderr
    assert f"{able} of the 2 volunteers online" in said
    assert ("rows of about 12,300 tokens" in said) == (not able)


def test_only_volunteers_that_run_states_count_for_a_hybrid(qwen, invoke, node):  # noqa: F811
    hybrid = {"architectures": ["Lfm2ForCausalLM"], "model_type": "lfm2", "conv_L_cache": 3}
    qwen.files["config.json"] = json.dumps(QWEN3_4B | hybrid).encode()
    node.answers["capacity"] = lambda _: capacity(NEW)
    Path("prompts.txt").write_text("Why?\n")
    invoke("generate", "hf:org/name", "prompts.txt")
    assert node.of("capacity")[0]["needs"] == ["generation", "weights", "states"]


def test_only_layers_with_attention_have_a_cache():
    kinds = (["linear_attention"] * 3 + ["full_attention"]) * 8
    hybrid = {"num_hidden_layers": 32, "layer_types": kinds, "num_key_value_heads": 4}
    assert token_bytes({"text_config": hybrid | {"head_dim": 256}}) == 65_536
    assert token_bytes(QWEN3_4B) == 294_912


def test_a_small_model_asks_nobody():
    Preflight(flat_request(), pytest.fail, pytest.fail)(Footprint("m", GB // 2, GB // 2, True))


def test_a_large_onnx_file_is_described_before_its_download(qwen):
    sizes = {"onnx/model.onnx": 10**6, "onnx/model.onnx_data": 16 * GB, "model.safetensors": 8 * GB}
    siblings = [{"rfilename": name, "size": size} for name, size in sizes.items()]
    listing = {"id": "org/name", "sha": COMMIT, "siblings": siblings}
    qwen.failure = "/api/models/", lambda: httpx2.Response(200, json=listing)
    error, _, notes = attempt(capacity(NEW, NEW))
    assert "download of 16.0 GB" in notes
    assert "--precision int4" in error


@pytest.mark.parametrize("more", [(), ("--dry-run", "--upload-mbit", "50")])
def test_the_command_asks_the_node(qwen, invoke, node, more):  # noqa: F811
    node.answers["capacity"] = lambda _: capacity(NEW, OLD, NEW)
    Path("prompts.txt").write_text("Why?\n")
    result = invoke("generate", "hf:org/name", "prompts.txt", *more)
    assert result.exit_code == 2
    assert "0 of the 3 volunteers online" in result.stderr
    assert "--precision int4" in result.stderr
    (asked,) = node.of("capacity")
    assert (asked["needs"], asked["upload_mbit"]) == (
        ["generation", "weights"],
        50 if more else None,
    )


@pytest.mark.e2e
def test_python_hears_from_real_volunteers(qwen, capsys):
    with Client.local(2) as client, pytest.raises(P2pfleetError) as raised:
        client.generate("hf:org/name", ["Why?"], progress=True)
    assert "precision=" in raised.value.advice
    assert "of the 2 volunteers online" in capsys.readouterr().err
