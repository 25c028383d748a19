"""The conversion's check on long prompts. ``test_families.py`` runs it with the converter."""

from __future__ import annotations

import pytest

from p2pfleet.convert.proof import Mismatch, prove
from p2pfleet.models import ModelSource
from p2pfleet.sandbox.inside.generation.loop import Reader
from tests.generation.tiny import Plain, decoder
from tests.support.generation.long_texts import FACTORS, PHI, SHORT_TOKENS, TEXT, phi, write


@pytest.fixture
def proving(tmp_path, monkeypatch):
    """Leave what the exporter would for a Phi-3, and return the function that checks it."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    (tmp_path / "p2pfleet").mkdir()
    models, probes = [Plain(decoder(longrope=(SHORT_TOKENS, (f, f)))) for f in FACTORS], []
    for length in (296, 600):
        text, logits = TEXT[:length], []
        for _ in range(8):
            logits.append(models[len(text) > SHORT_TOKENS].step(text)[0][-1].tolist())
            text.append(logits[-1].index(max(logits[-1])))
        probes.append({"prompt": text[:length], "answer": text[length:], "logits": logits})
    (tmp_path / "miniature").mkdir()
    write(tmp_path / "miniature", phi("genai"), config=PHI, probes=probes)
    model = ModelSource(write(tmp_path, b"", probes={}, checks=[]), "phi")
    return lambda: prove(model, tmp_path / "probes.json")


def test_long_probes_pass_and_are_recorded(proving):
    found = proving()
    assert list(found) == ["a prompt of 296 tokens", "a prompt of 600 tokens"]
    assert max(found.values()) < 1e-3


def test_the_check_fails_if_the_loop_ignores_that_a_text_is_long(proving, monkeypatch):
    monkeypatch.setattr(Reader, "is_long", lambda *_: False)
    with pytest.raises(Mismatch, match="a prompt of 296 tokens in a small copy"):
        proving()
