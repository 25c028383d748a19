"""``save`` waits for its job."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from p2pfleet.api.files import Files
from p2pfleet.api.job import TrioJob
from p2pfleet.core.errors import ExitCode, P2pfleetError
from tests.cli.fake_node import SUBMITTED, job


class Deserted:
    """A node whose job no volunteer joins."""

    async def call(self, method: str, **params: Any) -> Any:
        assert method == "ended", "nothing is written before the job ends"
        await trio.lowlevel.checkpoint()
        return job(volunteers=0)


@pytest.mark.parametrize("name", ["out.npz", "folder"])
def test_save_stops_waiting_when_no_volunteer_joins(tmp_path: Path, name: str) -> None:
    files = Files(tmp_path)
    waiting = TrioJob(Deserted(), SUBMITTED, 0, files)
    with pytest.raises(P2pfleetError) as caught:
        trio.run(waiting.save, tmp_path / name)
    files.close()
    assert caught.value.code == ExitCode.NO_PEERS
