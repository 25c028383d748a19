"""A task outlasts a sleep of any length and a full disk, and computes no settled row again."""

from __future__ import annotations

import errno
import itertools
import threading
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import trio

from p2pfleet import Client, Job, JobWarning, P2pfleetError
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.adapters.store import FilePacks, SqliteStore
from p2pfleet.adapters.store.pack_index import PackIndex
from p2pfleet.durable_file import explain_os_error
from p2pfleet.node import app
from p2pfleet.node.disk_use import open_packs
from p2pfleet.publishing.command.token_rate import TokenRate
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.executor.output_writer import OutputWriter
from tests.e2e.local import affine_model, p2pfleet
from tests.support.e2e.jobs import SCORES, picture, small_parts  # noqa: F401
from tests.support.waiting import wait_until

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
    (task,) = views
    assert (task["state"], task["settled"]) == ("completed", task["units"])
    assert len(task["parts"]) == 4, "two, and one more after each expiry"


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


def test_no_request_waits_silently_while_the_store_takes_no_writes(client, monkeypatch):
    full, apply = threading.Event(), SqliteStore.apply

    def write(*given):
        if full.is_set():
            raise explain_os_error(OSError(errno.ENOSPC, "no room"), Path("data"))
        apply(*given)

    def cancel_other():
        with suppress(P2pfleetError):  # another write may have stalled the store first
            other.cancel()

    async def call(method, **params):
        return ask(method, **params)

    async def rate():
        return await TokenRate(SimpleNamespace(call=call), job.id, resumed=False).text()

    monkeypatch.setattr(SqliteStore, "apply", write)
    for name in ("SILENCE_S", "DISK_WAIT_S"):
        monkeypatch.setattr(f"p2pfleet.adapters.control.client.{name}", 0.1)
    ask = ControlClient(Path("data"), timeout_s=30).call
    model, item = affine_model(Path("m.onnx")), {"x": np.ones((1, 16), np.float32)}
    with client:
        classify(client, 2)
        (ended,) = (one["id"] for one in ask("jobs"))
        job, other = (client.publish(Job(model, [item] * count, own_cores=0)) for count in (1, 2))
        stalled = threading.Thread(target=cancel_other)
        full.set()
        stalled.start()
        try:
            wait_until("the store stalls", lambda: ask("job", job=job.id).get("disk_trouble"))
            assert trio.run(rate) == ""  # the progress line of `generate` waits for this
            for one in (job.id, ended):
                found = ask("changes", job=one, wait_s=0.01)
                assert (found["answers"], "is full" in found["job"]["reason"]) == ([], True)
            assert not ask("credit")["publishers"]
            assert not ask("reputation_history")
            remove = partial(ask, "remove", jobs=[ended])
            export = partial(ask, "credit", export="receipts")
            pause = partial(ControlClient(Path("data")).call, "pause")
            for request in (job.cancel, lambda: job.certificates, remove, export, pause):
                with pytest.raises(P2pfleetError, match="is full"):
                    request()
        finally:
            full.clear()
            stalled.join()
        wait_until("there is room", lambda: not ask("job", job=job.id).get("disk_trouble"))
        assert {one["state"] for one in ask("changes", job=ended)["answers"]} == {"settled"}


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
