"""The sandbox uses two private attributes of onnxruntime's session, and survives their renaming."""

from __future__ import annotations

import inspect
import re
import sys
from typing import Any

import numpy as np
import onnxruntime as ort
import pytest

from p2pfleet.sandbox.inside.model import Model, open_session

from . import models


@pytest.fixture(params=["as installed", "renamed"])
def renamed(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    if request.param == "renamed":
        module = sys.modules[ort.InferenceSession.__module__]
        source = re.sub(r"\b(_sess|_model_bytes)\b", r"\1_of_tomorrow", inspect.getsource(module))
        names: dict[str, Any] = {"__name__": module.__name__, "__package__": module.__package__}
        exec(source, names)
        monkeypatch.setattr(ort, "InferenceSession", names["InferenceSession"])
    return bool(request.param == "renamed")


def test_a_session_keeps_no_copy_of_its_model(renamed: bool) -> None:
    model = models.doubling()
    references = sys.getrefcount(model)
    session = open_session(model)
    assert sys.getrefcount(model) == references
    assert hasattr(session, "_model_bytes") != renamed


def test_a_model_runs_and_skips_the_wrapper_if_it_can(renamed: bool, monkeypatch) -> None:
    wrapped, run = [], ort.InferenceSession.run
    monkeypatch.setattr(ort.InferenceSession, "run", lambda *how: wrapped.append(1) or run(*how))
    outputs = Model(models.doubling).run(memoryview(models.bundle(x=np.ones(1, np.float32))), 99)
    assert bytes(outputs) == models.bundle(y=np.full(1, 2, np.float32))
    assert bool(wrapped) == renamed
