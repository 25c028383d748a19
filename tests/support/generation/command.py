"""A model and a network for the command ``generate``."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.e2e.local import p2pfleet, running_testnet
from tests.generation.tiny_model import write_model


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    with running_testnet(tmp_path_factory.mktemp("generate") / "net", 3) as network:
        yield network


@pytest.fixture(autouse=True)
def model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))
    return write_model(tmp_path / "tiny")


def succeed(*arguments):
    done = p2pfleet(*arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def lines(name):
    return [json.loads(line) for line in Path(name).read_bytes().splitlines()]
