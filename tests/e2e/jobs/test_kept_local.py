"""Local tasks find their folder again, stop what was abandoned, and show their rows meanwhile."""

from __future__ import annotations

import json
import shlex
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue
from unittest.mock import patch

import numpy as np
import pytest
from click.testing import CliRunner

from p2pfleet import Client, Job
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.adapters.store import SqliteStore
from p2pfleet.api import so_far
from p2pfleet.cli.main import cli
from p2pfleet.cli.output import Output
from p2pfleet.core.state.node.handlers import units
from p2pfleet.local import cache
from tests.compat.released import command
from tests.e2e.local import affine_model, document
from tests.generation.tiny_model import write_model
from tests.support.waiting import PATIENCE_S, wait_until
from tests.tasks.tiny import WORDS, text_model

pytestmark = pytest.mark.e2e


@pytest.fixture(autouse=True)
def _working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))


def test_a_look_an_interruption_and_later_tasks_in_one_folder(monkeypatch) -> None:
    write_model(Path("model"))
    Path("a.txt").write_text("one\ntwo\nthree\n")
    options = "--local", "--max-tokens", "2", "--batch", "1", "--output", "my rows.jsonl"
    hints, said, executed = SimpleQueue[str](), [], units._executed

    def note(_, text) -> None:
        said.append(str(text))
        if "--so-far" in str(text):
            hints.put(text.partition(": p2pfleet")[2])

    def all_but_one(node, job, event, now) -> None:
        if event.unit:
            executed(node, job, event, now)

    def look():
        try:
            words = shlex.split(hints.get(timeout=PATIENCE_S))
            node = ControlClient(Path(words[-1]))
            wait_until("two rows", lambda: node.call("job", job=words[2])["settled"] == 2)
            return words[-1], document(*words)
        finally:
            signal.raise_signal(signal.SIGINT)

    monkeypatch.setattr(so_far, "QUIET_S", 0)
    monkeypatch.setattr(Output, "note", note)
    with ThreadPoolExecutor() as pool, patch.object(units, "_executed", all_but_one):
        looked = pool.submit(look)
        assert CliRunner().invoke(cli, ["generate", "model", "a.txt", *options]).exit_code == 130
        home, seen = looked.result()
        assert (seen["job"]["state"], seen["rows"]) == ("active", {"total": 3, "failed": 1})
        rows = map(json.loads, Path("my rows-so-far.jsonl").read_bytes().splitlines())
        assert sum(row["answer"] is not None for row in rows) == 2
        assert not Path("my rows.jsonl").exists()

    def only_new(node, job, event, now) -> None:
        if job.manifest.units == 1:
            executed(node, job, event, now)

    Path("other").mkdir()
    monkeypatch.chdir("other")
    monkeypatch.setattr(units, "_executed", only_new)
    monkeypatch.setattr(cache, "SAVED_BYTES", 0)
    for name in ("b.txt", "c.txt"):
        Path(name).write_text(name)
        latest = command("generate", "../model/", name, *options)["job"]["id"]
    states = {job["id"]: job["state"] for job in command("job", "list", "--data-dir", home)}
    assert states == {seen["job"]["id"]: "cancelled", latest: "completed"}
    assert sum("stopped the unfinished job" in text for text in said) == 1
    assert not any("job cancel" in text for text in said)

    job = seen["job"]["id"], "--data-dir", home
    command("job", "results", *job, "--so-far", "--output", "look.csv")
    assert "not been fetched" in CliRunner().invoke(cli, ["job", "remove", *job]).stderr


@pytest.mark.filterwarnings("ignore:model has no modules.json")
def test_a_local_client_keeps_its_tasks_and_no_other_data(capsys) -> None:
    model, secret = text_model(Path("model")), np.random.default_rng(0).random((1, 16), np.float32)

    def has_secret() -> bool:
        files = filter(Path.is_file, cache.homes()[0].rglob("blobs/**/*"))
        return any(secret.tobytes() in file.read_bytes() for file in files)

    with Client.local(1, quorum=1) as client:
        first, home = client.embed(model, WORDS[5:7], progress=True), client.status()["data_dir"]
        client.publish(Job(affine_model(Path("affine.onnx")), {"x": secret}))
        assert has_secret()
    assert not has_secret()
    assert [one["saved"] for one in command("cache", "list")] == [True]
    with Client.local(1, quorum=1) as client:
        assert client.status()["data_dir"] == home
        assert [job["rows"]["settled"] for job in ControlClient(Path(home)).call("jobs")] == [2]
        np.testing.assert_array_equal(client.embed(model, WORDS[5:8], progress=True)[:2], first)
    told = capsys.readouterr().err
    assert "results of 2 of 3 rows" in told
    assert told.count("p2pfleet cache remove") == 1
    with closing(SqliteStore.open(Path(home, "node.sqlite"))) as store:
        assert len(dict(store.load_addresses())) == 1
