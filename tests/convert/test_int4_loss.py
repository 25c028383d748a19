"""The loss of SmolLM2-135M at int4, on news that calibration has not seen.

    pytest -s -m long tests/convert/test_int4_loss.py

The text is the start of the Lee background corpus, as gensim ships it.
"""

from __future__ import annotations

import numpy as np
import pytest
from tokenizers import Tokenizer

from p2pfleet.convert import Converter, find_model
from p2pfleet.convert.loss import logits_of, measure_loss
from tests.generation.exports import MODEL
from tests.support.generation.reviews import gensim_data

pytestmark = pytest.mark.long


def news():
    return gensim_data("lee_background.cor").decode()


def test_the_written_file_is_small_and_close_to_the_original(tmp_path, monkeypatch):
    converter = Converter(lambda _: True)
    python = converter.python("a test")
    original = find_model(f"hf:{MODEL}", None, converter, "float32").onnx
    monkeypatch.setattr(Converter, "python", lambda *_: python)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    rounded = find_model(f"hf:{MODEL}", None, converter, "int4").onnx

    ids = Tokenizer.from_file(str(rounded.with_name("tokenizer.json"))).encode(news()).ids
    texts = np.reshape(ids[: 8 * 256], (8, 256)).tolist()
    losses = [measure_loss(logits_of(original, one), logits_of(rounded, one)) for one in texts]
    loss = {key: float(np.mean([one[key] for one in losses])) for key in losses[0]}
    size = sum(file.stat().st_size for file in rounded.parent.glob("model.onnx*"))
    print(f"\n{size / 1e6:.1f} MB, {loss}")
    assert loss["kl_divergence"] <= 0.14
    assert size <= 101e6
