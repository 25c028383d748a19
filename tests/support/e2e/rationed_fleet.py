"""A hosted project whose tasks can be held at any number of finished rows."""

import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.tasks.text.encoder import TextEncoder
from tests.e2e.hosted_locally import LocalProject
from tests.reuse.commands import TEXTS, command
from tests.support.e2e.jobs import paused
from tests.support.waiting import wait_until
from tests.tasks import tiny

ROWS, ROWS_A_UNIT, ROOT = TEXTS[:768], 8, Path(__file__).parents[3]
UNITS = len(ROWS) // ROWS_A_UNIT
TASK = "embed", "model", "in.txt", "--batch", 1, "--own-cores", 0, "--wait-for-peers"


@contextmanager
def _rationed_node(folder, *options):
    script = ROOT / "tests" / "support" / "e2e" / "rationed.py"
    with folder.with_suffix(".log").open("w") as log:
        words = sys.executable, "-P", script, "run", *options, "--data-dir", folder
        process = subprocess.Popen(words, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
    with process:
        try:
            yield
        finally:
            process.terminate()


@contextmanager
def stalling(net, units):
    """Replace the volunteers of ``net`` by two that never finish more than ``units`` each."""
    options = "--network", net.network, "--listen", "/ip4/127.0.0.1/tcp/0", "--slots", "1"
    with paused(net), ExitStack() as stack:
        folders = [Path(name).absolute() for name in ("ann", "bob")]
        for folder in folders:
            folder.with_suffix(".units").write_text(str(units))
            stack.enter_context(_rationed_node(folder, *options, "--agree"))
        for folder in folders:
            wait_until("the volunteer runs", ControlClient(folder, timeout_s=60).alive)
        yield


class Fleet(LocalProject):
    """A project whose two volunteers compute only as many units as they are allowed."""

    def __enter__(self):
        super().__enter__()
        self.host, self.workers = self.hosts[0], []
        return self

    def allow(self, units):
        for name in ("ann", "bob"):
            (self.folder / f"{name}.units").write_text(str(units))
            if len(self.workers) < 2:
                self._start(self.join(name, slots=1))

    def _start(self, folder):
        self.enter_context(_rationed_node(folder))
        self.workers.append(ControlClient(folder, timeout_s=60))

    def do(self, *words, code=0):
        return command(*words, "--data-dir", self.laptop, code=code)

    def at_host(self, state=None):
        return [job for job in self.host.client.call("jobs") if state in (None, job["state"])]

    def night(self, units):
        """Let each volunteer compute ``units``, until the host has a quarter as many results."""
        self.allow(units)
        least = max(1, units // 4)  # two votes make a result, and not all of theirs meet

        def has_results():
            jobs = self.at_host("active")
            copies = [job["custody"] for job in jobs]  # they count equal outputs once
            is_stored = all(one["outputs_kept"] == one["outputs"] for one in copies)
            return is_stored and sum(job["certified"] + job["settled"] for job in jobs) >= least

        wait_until("the host has results", has_results)

    def finished_rows(self):
        """Count the rows that were certified at the host, also in jobs that have ended."""
        return ROWS_A_UNIT * sum(job["certified"] + job["settled"] for job in self.at_host())


@contextmanager
def rationed_fleet(tmp_path, monkeypatch):
    """Give a :class:`Fleet`, in a folder with the model and the input of ``TASK``."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(TextEncoder, "window", 256)
    monkeypatch.setattr(TextEncoder, "rows_per_unit", lambda *_: ROWS_A_UNIT)
    monkeypatch.setattr("p2pfleet.publishing.command.task_request.DETACHED_PART_UNITS", 1)
    monkeypatch.setattr("p2pfleet.cli.jobs.reattach.SETTLE_S", 0.5)
    tiny.text_model(Path("model"))
    Path("in.txt").write_text("\n".join(ROWS))
    with Fleet(tmp_path) as project:
        yield project
