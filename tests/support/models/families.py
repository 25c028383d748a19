"""Tiny random models of the families in ``tests/convert/families.py``, before their conversion."""

from __future__ import annotations

import json

import pytest

from p2pfleet.convert import Converter
from tests.generation.tiny_model import write_model


def write_settings(folder, config):
    (write_model(folder) / "model.onnx").unlink()
    (folder / "config.json").write_text(json.dumps(config))
    path = folder / "tokenizer_config.json"
    settings = json.loads(path.read_bytes()) | {"eos_token": "<|end|>"}
    path.write_text(json.dumps(settings | {"tokenizer_class": "PreTrainedTokenizerFast"}))
    return folder


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Work in a folder with a cache of its own."""
    folder, python = tmp_path_factory.mktemp("families"), Converter(lambda _: True).python("a test")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        patch.setattr(Converter, "python", lambda *_: python)
        yield folder
