"""Commands and the Python API keep the machine awake before their node has the job."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio

from p2pfleet.api import trio_client
from p2pfleet.cli.jobs import session, submit
from p2pfleet.core.errors import P2pfleetError
from tests.cli.conftest import Invoke


@pytest.fixture(autouse=True)
def refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """End the work where it asks for its hold."""

    @contextmanager
    def hold(*_: Any) -> Iterator[None]:
        raise P2pfleetError("The hold was asked for.", "")
        yield

    for module in (submit, session, trio_client):
        monkeypatch.setattr(module, "staying_awake", hold)


def test_a_local_job_holds_before_its_model_is_read(invoke: Invoke, tmp_path: Path):
    files = [tmp_path / "m.onnx", tmp_path / "x.npy"]
    files[0].write_bytes(b"never read")
    np.save(files[1], np.zeros((2, 2)))
    assert "hold was asked for" in invoke("submit", *map(str, files), "--local").stderr


def test_a_command_that_uses_a_running_node_holds(tmp_path: Path):
    with pytest.raises(P2pfleetError, match="hold was asked for"):
        session.with_running_node(tmp_path, pytest.fail)


def test_the_python_api_holds_while_it_prepares():
    client = object.__new__(trio_client.TrioClient)
    with pytest.raises(P2pfleetError, match="hold was asked for"):
        trio.run(client.publish, trio_client.Job("m.onnx", "x.npy"))
