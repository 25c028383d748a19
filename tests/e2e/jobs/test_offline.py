"""A local run imports no network library and opens no network socket."""

from __future__ import annotations

import json
import subprocess
import sys

import psutil
import pytest
from pyarrow import parquet

from p2pfleet.local import cache
from tests.e2e.local import document, node, p2pfleet
from tests.tasks.tiny import text_model

pytestmark = pytest.mark.e2e

LIBRARIES = {"libp2p", "multiaddr", "zeroconf", "hypercorn", "dns"}
WATCHED = """
import runpy, sys
log = open("events", "w", buffering=1)

def record(event, arguments):
    if event == "import":
        print(arguments[0].partition(".")[0], file=log)
    elif event in ("socket.bind", "socket.connect", "socket.sendto"):
        print(arguments[0].family.name, file=log)

sys.addaudithook(record)
runpy.run_module("p2pfleet.cli.main", run_name="__main__", alter_sys=True)
"""


def test_a_local_task_is_offline_and_its_folder_serves_other_commands(tmp_path) -> None:
    text_model(tmp_path / "m")
    (tmp_path / "rows.txt").write_text("red\nblue\n")
    task = ["embed", "m", "rows.txt", "--local", "--output", "a.parquet", "--json"]
    printed = subprocess.check_output([sys.executable, "-c", WATCHED, *task], cwd=tmp_path)
    events = set((tmp_path / "events").read_text().split())
    assert {"trio", "AF_UNIX"} <= events, "the hook sees imports and the control socket"
    assert not events & {*LIBRARIES, "AF_INET", "AF_INET6"}

    job = json.loads(printed)["job"]["id"]
    (folder,) = cache.homes()[0].glob("*/node-0")
    document("job", "results", job, "--output", tmp_path / "b.parquet", "--data-dir", folder)
    assert parquet.read_table(tmp_path / "b.parquet") == parquet.read_table(tmp_path / "a.parquet")
    with node(folder, "run", "--data-dir", folder) as running:
        assert not psutil.Process(running.process.pid).net_connections("inet")
        assert p2pfleet("status", "--data-dir", folder).returncode == 0
        assert "completed" in p2pfleet("job", "show", job, "--data-dir", folder).stdout
