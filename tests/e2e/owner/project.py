"""A closed project on loopback: the owner's laptop, a host, volunteers, and one task."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.errors import P2pfleetError
from tests.e2e.hosted_locally import configure
from tests.e2e.owner.oracle import Notice, Oracle, announced
from tests.e2e.owner.program import Command, Program
from tests.e2e.owner.rows import TEXTS, Result, read_table, stored_jobs, stored_results
from tests.ports import free_port
from tests.support.waiting import PATIENCE_S, wait_until
from tests.tasks import tiny

OWNER, COLLEAGUE = "laptop", "colleague"
OUTPUT = "out.parquet"
EMBED = ("embed", "model", "in.txt", "--pooling", "mean")
TERMS = ("--own-cores", "0", "--batch", "1", "--reveal-window", "0.5")
WAITING = ("--wait-for-peers", "--output", OUTPUT)
COMMAND_S = 2 * PATIENCE_S
"""A command that collects waits a minute for outputs that nobody delivers."""
_PROGRESS = re.compile(r"(?m)^[\d,]+ (of .*)?rows")


class Lacking(Exception):
    """The release lacks a command or an option."""


class Project:
    """Machines are named by their data folders. Every wait also lets the oracle see the host.

    Attributes:
        publisher: The machine that runs the task.
        commands: Each one that was started, with its step and the jobs that were open then.
        task: The id under which the task was last published or continued.
        waiting: The task's latest command, which may have ended.
        nodes: The running ``p2pfleet run`` of each machine.
    """

    def __init__(self, program: Program, folder: Path, publisher: str, parts: bool) -> None:
        self.program, self.folder, self.publisher, self._parts = program, folder, publisher, parts
        self.oracle = Oracle()
        self.commands: list[tuple[str, Command, frozenset[str]]] = []
        self.nodes: dict[str, Command] = {}
        self.volunteers: list[str] = []
        self.peers: dict[str, str] = {}
        self.waiting: Command | None = None
        self.task = self.host = self.page = self.link = ""
        self._ports: tuple[int, int] = (0, 0)

    # ---- commands ----------------------------------------------------------------------------

    def start(self, who: str, *words: object) -> Command:
        log = self.folder / "logs" / f"{len(self.commands):02}-{Path(who).name}-{words[0]}"
        folders = self.folder / self.publisher, self.folder / self.host
        jobs = frozenset(job for folder in folders for job in stored_jobs(folder, "active"))
        line = [*map(str, words), "--json", *(["--data-dir", who] if who else [])]
        flags = {"parts": self._parts, "host_down": self.host not in self.nodes}
        command = self.program.start(line, self.folder, log, **flags)
        self.commands.append((self.oracle.step, command, jobs))
        return command

    def attempt(self, who: str, *words: object, stdin: str = "") -> Command:
        """Run a command to its end. It may refuse, as long as it loses nothing."""
        command = self.start(who, *words)
        with command.process.stdin as pipe:
            pipe.write(stdin.encode())
        self.wait(f"the end of {words}", lambda: command.ended)
        self._check_known(command)
        return command

    def run(self, who: str, *words: object, stdin: str = "") -> Any:
        """Return the JSON document of a command that has to succeed."""
        command = self.attempt(who, *words, stdin=stdin)
        assert command.code == 0, command
        return command.document

    def _check_known(self, command: Command) -> None:
        if command.is_unknown and self.program.release:
            raise Lacking
        assert not command.is_unknown, command

    def end(self, command: Command | None, number: int = signal.SIGINT) -> None:
        if command is not None:
            command.process.send_signal(number)
            self.wait(f"the end of {command.words}", lambda: command.ended)

    def close(self) -> None:
        for _, command, _ in self.commands:
            family = family_of(command)
            _signal(family, signal.SIGKILL)
            command.process.wait(PATIENCE_S)
            command.process.stdin.close()

    # ---- what the oracle sees ----------------------------------------------------------------

    def wait(self, what: str, holds: Callable[[], Any]) -> Any:
        def look() -> Any:
            self.results_at_host()
            return holds()

        return wait_until(what, look, COMMAND_S, pause_s=0.1)

    def results_at_host(self) -> frozenset[Result]:
        folder = self.folder / self.host
        results = stored_results(folder).voted
        jobs = [*stored_jobs(folder), *(one.job for one in results)]
        self.oracle.host_has(jobs, results, stored_jobs(folder, "active"))
        return results

    def data_folders(self) -> list[Path]:
        """Return the publisher's data folder, and those of its earlier keys."""
        folder = self.folder / self.publisher
        return [folder, *folder.glob("identity-*")]

    def own_jobs(self, state: str = "%") -> set[str]:
        return {job for folder in self.data_folders() for job in stored_jobs(folder, state)}

    def folder_of_task(self) -> str | None:
        """Return the data folder that has the task, unless it was removed."""
        folders = (one for one in self.data_folders() if self.task in _tasks(one).values())
        return next((str(one.relative_to(self.folder)) for one in folders), None)

    def inspect(self) -> None:
        """Show the oracle the stores and all tables."""

        def listing() -> dict[str, int]:
            return {one.name: one.stat().st_mtime_ns for one in self.folder.glob("[!.]*.parquet")}

        def tables() -> Any:  # a waiting command may replace its output meanwhile
            with suppress(FileNotFoundError):
                before = listing()
                found = {name: read_table(self.folder / name) for name in before}
                return before == listing() and [found]

        self.oracle.tables_are(*self.wait("the tables stay as they are", tables))
        for stored in map(stored_results, self.data_folders()):
            self.oracle.collected |= stored.voted
            self.oracle.own |= stored.own

    def read_reports(self) -> None:
        """Tell the oracle what the commands have said. Call it once, when all have ended."""
        for step, command, jobs in self.commands:
            self.oracle.step = step
            if counts := announced(command.stderr):
                self.oracle.notices.append(Notice(jobs, sum(counts)))
                if command.code == 0 and command.document.get("at_stake") != sum(counts):
                    self.oracle.found("false report", f"its at_stake is not the sum of {counts}")
            if re.search("Traceback|Internal error", command.stderr):
                self.oracle.found("false report", str(command))

    # ---- machines ----------------------------------------------------------------------------

    def create(self) -> None:
        """Make the project, with two volunteers, and start its host."""
        (self.folder / "logs").mkdir()
        (self.folder / "about.md").write_text("We sort texts.")
        (self.folder / "in.txt").write_text("\n".join(TEXTS))
        tiny.text_model(self.folder / "model")
        made = self.run(
            OWNER, "project", "new", "Texts", "--closed", "--no-upnp", "--about", "about.md",
            "--contact", "a@example.org", "--recovery-file", "recovery-key", *self.new_server(),
        )  # fmt: skip
        configure(self.folder / OWNER, page_listen='"127.0.0.1"')
        self.set_up_host(made, "host")
        if self.publisher == COLLEAGUE:
            self.join(COLLEAGUE, "--profile", "publisher")
            self.run(OWNER, "project", "update", "--publisher", self.peers[COLLEAGUE])
        self.add_volunteers(2)

    def new_server(self) -> tuple[object, ...]:
        """Choose ports for a host, and return the options that add it."""
        self.page, self._ports = f"http://127.0.0.1:{free_port()}", (free_port(), free_port())
        return self.same_server()

    def same_server(self) -> tuple[object, ...]:
        return "--add-host", self.page, "--add-host-port", self._ports[0]

    def set_up_host(self, made: Any, name: str) -> None:
        """Run the command that ``--add-host`` has printed, and start the host."""
        self.link = made["link"]
        self.command_host(made["server"]["command"], name, made["server"]["key"])

    def command_host(self, line: str, name: str, key: str = "") -> None:
        self.stop(self.host)
        options = "--no-service", "--bulk-port", self._ports[1]
        self.run(name, *shlex.split(line)[1:], *options, stdin=f"{key}\n")
        configure(self.folder / name)
        self.host = name
        self.boot(name)

    def join(self, name: str, *options: str) -> None:
        invitation = self.run(OWNER, "network", "invite")["invitation"]
        self.peers[name] = self.run(name, "join", invitation, "--no-start", *options)["peer"]
        configure(self.folder / name, **({} if name == COLLEAGUE else {"slots": 1}))

    def add_volunteers(self, count: int) -> None:
        names = [f"volunteer-{len(self.peers) + number}" for number in range(count)]
        for name in names:
            self.join(name, "--agree")
        self.volunteers += names

    def boot(self, *names: str) -> None:
        """Start those of the nodes that do not run."""

        def is_up(name: str) -> bool:
            assert not self.nodes[name].ended, self.nodes[name]
            return ControlClient(self.folder / name).alive()

        for name in names:
            if name not in self.nodes or self.nodes[name].ended:
                self.nodes[name] = self.start(name, "run")
        self.wait(f"{names} answer", lambda: all(map(is_up, names)))

    def stop(self, *names: str, number: int = signal.SIGTERM) -> None:
        nodes = [self.nodes.pop(name) for name in names if name in self.nodes]
        for node in nodes:
            node.process.send_signal(number)
        self.wait(f"{names} have stopped", lambda: all(node.ended for node in nodes))

    def shut_down(self, number: int = signal.SIGINT) -> None:
        """End all that runs on the publisher's machine."""
        self.end(self.waiting, number)
        self.stop(self.publisher, number=number)

    @contextmanager
    def asleep(self) -> Iterator[None]:
        """Freeze all that runs on the publisher's machine."""
        commands = filter(None, [self.waiting, self.nodes.get(self.publisher)])
        processes = [process for command in commands for process in family_of(command)]
        _signal(processes, signal.SIGSTOP)
        try:
            yield
        finally:
            _signal(processes, signal.SIGCONT)

    def copy(self, source: str, target: str) -> None:
        """Replace a data folder by a copy of another."""
        shutil.rmtree(self.folder / target, ignore_errors=True)
        sockets = shutil.ignore_patterns("*.sock")
        shutil.copytree(self.folder / source, self.folder / target, ignore=sockets)

    # ---- the task ----------------------------------------------------------------------------

    def tell_volunteers(self, method: str) -> None:
        def has_heard(name: str) -> bool:
            with suppress(P2pfleetError):  # it may be restarting
                ControlClient(self.folder / name, timeout_s=60).call(method)
                return True
            return False

        for name in filter(self.nodes.__contains__, self.volunteers):  # a new one has not run yet
            self.wait(f"{name} takes {method}", lambda name=name: has_heard(name))

    @contextmanager
    def volunteers_working(self, quick_units: int = 0) -> Iterator[None]:
        """Let each volunteer compute so many units at full speed, and further ones slowly.

        Afterwards they are paused, but still hand out the results that they have.
        """
        for name in self.volunteers:
            (self.folder / "pace" / name).mkdir(parents=True, exist_ok=True)
            for number in range(quick_units):
                (self.folder / "pace" / name / str(number)).touch()
        self.boot(*self.volunteers)
        self.tell_volunteers("resume")
        try:
            yield
        finally:
            self.tell_volunteers("pause")

    def await_rows(self, count: int) -> None:
        """Wait until the hosts have had ``count`` rows, or no more seem to come.

        The first rows must come. Giving up later only leaves the test less to check.
        """
        patience_s = 8 if self.oracle.had else PATIENCE_S
        seen, since = -1, 0.0

        def is_enough() -> bool:
            nonlocal seen, since
            if (rows := len({result.row for result in self.oracle.had})) > seen:
                seen, since = rows, time.monotonic()
            is_over = rows and not stored_jobs(self.folder / self.host, "active")
            return rows >= count or is_over or time.monotonic() - since > patience_s

        self.wait(f"the host has {count} rows", is_enough)

    def run_task(self, *words: object, whole: bool = True) -> Command:
        """Start a task's command, and wait until it has ended or waits for volunteers.

        Args:
            whole: It is the task itself, and not a trial or another one.
        """
        self.end(self.waiting)
        before = _tasks(self.folder / self.publisher)
        command = self.waiting = self.start(self.publisher, *words)

        def is_published() -> bool:
            if self.host in self.nodes:
                return "all rows are published\n" in command.stderr
            return bool(_PROGRESS.search(command.stderr))

        self.wait(f"{words} has published", lambda: command.ended or is_published())
        self._check_known(command)
        if whole:
            now = _tasks(self.folder / self.publisher)
            self.task = next((now[one] for one in now.keys() - before.keys()), self.task)
        return command


def _tasks(folder: Path) -> dict[str, str]:
    """Return the tasks of a data folder, by the command that has last worked on each."""
    records = [json.loads(file.read_text()) for file in folder.glob("submitted/*.parts")]
    return {one["preparer"]: one["task"] for one in records if not one["removed"]}


def family_of(command: Command) -> list[psutil.Process]:
    with suppress(psutil.NoSuchProcess):
        if not command.ended:
            process = psutil.Process(command.process.pid)
            return [process, *process.children(recursive=True)]
    return []


def _signal(processes: list[psutil.Process], number: int) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)
