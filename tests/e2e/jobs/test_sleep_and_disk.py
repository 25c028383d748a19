"""A task outlasts a sleep of any length and a full disk, and computes no settled row again."""

from __future__ import annotations

import errno
import itertools
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfleet import Client, JobWarning
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.adapters.store import FilePacks, SqliteStore
from p2pfleet.adapters.store.pack_index import PackIndex
from p2pfleet.durable_file import explain_os_error
from p2pfleet.node import app
from p2pfleet.node.disk_use import open_packs
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.executor.output_writer import OutputWriter
from tests.e2e.jobs.test_parts import SCORES, picture, small_parts  # noqa: F401
from tests.e2e.local import p2pfleet

pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore:the image processor")]


@pytest.fixture
def client(small_parts: None, monkeypatch) -> Client:  # noqa: F811
    """A publisher in this process, without peers, and with a quota of one byte."""
    monkeypatch.setattr(app, "open_packs", lambda folder, _, store: open_packs(folder, 1, store))
    Path("data").mkdir(0o700)
    settings = 'listen = ["/ip4/127.0.0.1/tcp/0"]\nmdns = false\nupnp = false\n'
    Path("data/node.toml").write_text(settings)
    assert not p2pfleet("network", "create", "n.toml", "--name", "alone", "--testnet").returncode
    return Client("n.toml", "data")


def before_outputs(patch: pytest.MonkeyPatch, act: Callable[[bytes], None]) -> None:
    store = OutputWriter._store
    patch.setattr(OutputWriter, "_store", lambda *given: act(given[1]) or store(*given))


def classify(client: Client, rows: int) -> None:
    found = client.classify("model", [picture(row) for row in range(rows)], own_cores=1)
    np.testing.assert_allclose([one.score for one in found], SCORES[:rows], atol=1e-5)


def test_a_task_in_parts_goes_on_after_two_sleeps_of_40_days(client: Client, monkeypatch) -> None:
    jobs: set[bytes] = set()
    before_outputs(monkeypatch, jobs.add)

    def slept_ms() -> int:
        """The second and the third job expire with their first output."""
        return 40 * 86_400_000 * min(2, max(0, len(jobs) - 1))

    for name in ("monotonic_ms", "wall_ms"):
        read = getattr(SystemClock, name)
        monkeypatch.setattr(SystemClock, name, lambda self, read=read: read(self) + slept_ms())
    with client:
        classify(client, 40)
        views = ControlClient(Path("data")).call("jobs")
    task, *retries = views
    assert len(task["parts"]) == 2
    assert [one["state"] for one in views] == ["expired", "expired", "completed"]
    assert retries[0]["units"] == task["units"] - task["settled"]


@pytest.mark.parametrize(("kind", "method"), [(FilePacks, "_make_room"), (SqliteStore, "apply")])
def test_a_full_disk_is_named_until_there_is_room(
    client: Client, monkeypatch, kind: type, method: str
) -> None:
    begun: list[bytes] = []
    write, tries = getattr(kind, method), itertools.count()

    def told() -> list[str]:
        return [str(one.message) for one in caught if "is full" in str(one.message)]

    def full(*given: Any, **named: Any) -> None:
        if begun and not told() and next(tries) < 10:
            raise explain_os_error(OSError(errno.ENOSPC, "no room"), Path("data"))
        write(*given, **named)

    before_outputs(monkeypatch, begun.append)
    monkeypatch.setattr(kind, method, full)
    with warnings.catch_warnings(record=True) as caught, client:
        warnings.simplefilter("always", JobWarning)
        classify(client, 8)
    (text,) = told()
    assert "free 200 MB" in text


def test_results_beyond_the_quota_are_reused_again_and_again(client: Client, monkeypatch) -> None:
    written: list[bytes] = []
    before_outputs(monkeypatch, written.append)
    minutes, spare = itertools.count(), PackIndex.spare
    monkeypatch.setattr(
        PackIndex, "spare", lambda *given: spare(*given[:-1], given[-1] + 120 * next(minutes))
    )
    for rows, each in ((8, client), (7, Client("n.toml", "data")), (6, Client("n.toml", "data"))):
        with each:  # opening the folder applies the quota
            classify(each, rows)
    assert len(set(written)) == 1
