"""Run the nodes of an earlier release."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.e2e import small_network as small
from tests.e2e.local import COMMAND

CHECKOUT = Path(__file__).parents[3]


def run(code: Path, *arguments, codes=(0,)) -> str:
    done = subprocess.run(
        [*COMMAND, *map(str, arguments)],
        env=os.environ | {"PYTHONPATH": str(code)},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode in codes, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def net(tmp_path: Path) -> Iterator[small.SmallNetwork]:
    with small.small_network(tmp_path / "net") as network:
        yield network


@contextmanager
def released(old: Path) -> Iterator[None]:
    """Let the nodes that a small network starts meanwhile run the code in ``old``."""
    current = small._node

    def node(*arguments: Any, **more: Any) -> Any:
        process = current(*arguments, **more)
        command = ["env", f"PYTHONPATH={old}", *process._arguments]
        process._arguments = command
        return process

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(small, "_node", node)
        yield
