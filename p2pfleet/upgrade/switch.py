"""Switch to a new version, and go back if a node fails with it.

The order is: stop the nodes, save their data, rename the pointer, and watch them start. A journal
lets another process finish or undo that. Going back only renames files, so it works on a full disk.
"""

import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Final

import msgspec
import psutil

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.config.node_file import default_data_dir
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.installation import saved_data
from p2pfleet.installation.build import described, identify
from p2pfleet.installation.environment import delete_unnamed_version
from p2pfleet.installation.files import locked, remove, replace, write
from p2pfleet.installation.layout import WINDOWS, Installation
from p2pfleet.installation.tools import Failure, say
from p2pfleet.service.installed import wait_until_ready
from p2pfleet.system import files
from p2pfleet.system.shared_folders import is_shared
from p2pfleet.upgrade import running
from p2pfleet.upgrade.version_trial import START_S, try_migrations, try_node

SETTLE_S: Final = 5.0
"""How long a new node must stay up. What it stores meanwhile is lost if the upgrade goes back."""
_APPEAR_S: Final = 40.0
_MIGRATED_BYTES_A_SECOND: Final = 2 * 10**6
_SPARE_BYTES: Final = 50 * 10**6
_GRADES: Final = {"A": 2, "B": 2, "C": 1}
_COMMANDS: Final = ("p2pfleet", "p2pfleet.exe", "p2pfleet.cli.main", "start.py")


class Node(msgspec.Struct, frozen=True):
    """A node that the upgrade restarts, as it was before."""

    data_dir: str
    pid: int
    service: bool
    relaunches: bool
    grade: str

    @property
    def folder(self) -> Path:
        return Path(self.data_dir)


class Journal(msgspec.Struct, frozen=True):
    """The file ``upgrade.json``. The previous version reads it too, so fields may only be added."""

    previous: str
    new: str
    nodes: list[Node]
    processes: list[int]


class Switch:
    """The steps for one installation. The caller holds its ``switch_lock``."""

    def __init__(self, ours: Installation, note: Callable[[str], None] = say) -> None:
        self._ours, self._note = ours, note
        self._services = running.services(ours)
        # The old pointer. It gets the second name once the upgrade has decided to go back.
        self._previous = ours.environment / "previous"
        self._going_back = ours.environment / "going-back"

    def run(self, name: str) -> None:
        """Switch to the version ``name``, which this process runs. Raises :class:`Failure`."""
        ours = self._ours
        self.clear()
        journal = self._prepare(name)
        write(self._previous, journal.previous.encode())
        write(ours.journal, msgspec.json.encode(journal))
        problem = ""
        with locked(ours.nodes_lock):
            try:
                self._save_and_switch(journal)
            except (Failure, OSError, P2pfleetError) as error:
                problem = f"The switch to the new version failed: {str(error).rstrip('.')}."
            if ours.current() != name:  # the nodes start as soon as the lock is free, and need room
                for node in journal.nodes:
                    saved_data.discard(node.folder)
        self.finish(name, problem)

    def _save_and_switch(self, journal: Journal) -> None:
        with ExitStack() as stopped:
            for node in journal.nodes:
                saved_data.reserve(node.folder)
                self._note(f"  Stopping the node in {node.folder}")
                self._stop(node)
                stopped.enter_context(_vacant(node.folder))
                self._note("  Saving its databases")
                saved_data.save(node.folder)
                copies = (node.folder / saved_data.SAVED).rglob("*.sqlite*")
                files.sync_files(node.folder, [str(one.relative_to(node.folder)) for one in copies])
            if journal.nodes:
                self._note("  Switching to the new version")
            write(self._ours.pointer, journal.new.encode())
            files.sync_folder(self._ours.environment)

    def _prepare(self, name: str) -> Journal:
        ours, previous = self._ours, self._ours.current()
        for service in self._services.values():
            with suppress(P2pfleetError):  # one that is starting would keep the old version
                wait_until_ready(service)
        if previous or ours.package(previous):
            self._note("  Trying the new version")
            try_node(scratch := ours.versions / f"{name}.tmp")
            for folder in {Path(os.path.realpath(default_data_dir())), *self._services}:
                if os.access(folder, os.R_OK) and not running.ask(folder, "ping"):
                    try_migrations(folder, scratch)
            remove(scratch)
        files.sync_files(ours.folder(name), ())
        nodes = []
        for folder, ping in running.nodes(ours).items():
            is_service = folder in self._services and self._services[folder].running()
            if (relaunches := ping.get("relaunches", False)) or is_service:
                _check_room(folder)
                grade = running.ask(folder, "status").get("sandbox", {}).get("grade", "")
                nodes.append(Node(str(folder), ping["pid"], is_service, relaunches, grade))
        return Journal(previous, name, nodes, [one.pid for one in running.processes(ours)])

    def _stop(self, node: Node) -> None:
        if node.relaunches:
            ControlClient(node.folder).call("stop", upgrade=True, service=node.service)
        else:
            self._services[node.folder].stop()

    def finish(self, name: str, problem: str = "") -> None:
        """Complete or undo the switch to ``name``, from any step. Raises :class:`Failure`."""
        ours, journal = self._ours, self._journal()
        if journal is None or journal.new != name:
            self.clear()
            return
        if ours.current() == name:
            if not (self._going_back.exists() or (problem := self._start(journal, name))):
                self._commit(journal)
                return
            self._go_back(journal)
        for node in journal.nodes:
            saved_data.discard(node.folder)
        again = self._start(journal, journal.previous)
        self._forget()
        if problem or again:
            raise Failure(f"{problem} {again}".strip())

    def clear(self) -> None:
        """Clean up after an upgrade that was killed earlier. Its copies are too old to restore."""
        if journal := self._journal():
            for node in journal.nodes:
                if node.service and node.folder in self._services:
                    with suppress(P2pfleetError):
                        self._services[node.folder].start()
                if self._ours.current() == journal.previous:
                    saved_data.discard(node.folder)
        self._forget()

    def _journal(self) -> Journal | None:
        with suppress(FileNotFoundError, msgspec.DecodeError):
            return msgspec.json.decode(self._ours.journal.read_bytes(), type=Journal)
        return None

    def _forget(self) -> None:
        if self._ours.current() and self._ours.marker != self._ours.new_marker:
            replace(self._ours.marker, self._ours.new_marker)
        for file in (self._ours.journal, self._previous, self._going_back):
            file.unlink(missing_ok=True)

    def _start(self, journal: Journal, name: str) -> str:
        """Wait until all nodes run the version ``name``. Return what went wrong, or ""."""
        is_new, problems = name == journal.new, []
        which = "new" if is_new else "previous"
        for node in journal.nodes:
            self._note(f"  Restarting the node in {node.folder} with the {which} version")
            service = self._services.get(node.folder) if node.service else None
            try:
                if service:
                    with suppress(psutil.Error):
                        running.wait_for_end([psutil.Process(node.pid)], 5)
                    service.start()
                problem = self._watch(journal, node, is_new)
            except P2pfleetError as error:
                problem = f"could not be started ({error.message})"
            if problem:
                log = f"its log: {service.state()['log']}" if service else "its terminal or log."
                problems.append(
                    f"With the {which} version, the node in {node.folder} {problem}. See {log}"
                )
                if is_new:
                    break
        return "\n".join(problems)

    def _watch(self, journal: Journal, node: Node, is_new: bool) -> str:
        began, seen = time.monotonic(), False
        limit_s = START_S + saved_data.saved_bytes(node.folder) / _MIGRATED_BYTES_A_SECOND
        while not (status := running.ask(node.folder, "status")):
            waited_s = time.monotonic() - began
            if self._started(journal, node):
                seen = True
            elif seen or waited_s > _APPEAR_S:
                return "ended while it was starting"
            if waited_s > limit_s:
                return f"did not answer within {limit_s:.0f} s"
            time.sleep(0.2)
        if not is_new:
            return ""
        package = self._ours.package(journal.new)
        if package is None or described(status) != described(identify(package)):
            return f"still ran {described(status)}"
        if _GRADES.get(status["sandbox"]["grade"], 0) < _GRADES.get(node.grade, 0):
            return f"lost its sandbox ({status['sandbox']['reason']})"
        time.sleep(SETTLE_S)
        if running.ask(node.folder, "ping").get("pid") != status["pid"]:
            return "ended soon after its start"
        return ""

    def _started(self, journal: Journal, node: Node) -> list[psutil.Process]:
        """Return the processes that have been started as this node since the upgrade began."""
        return [
            one
            for one in running.processes(self._ours)
            if one.pid not in journal.processes
            and "run" in running.words_of(one)
            and node.folder in running.folders_of(one)
        ]

    def _go_back(self, journal: Journal) -> None:
        if self._previous.exists():
            replace(self._previous, self._going_back)
        self._note("  Going back to the previous version")
        with ExitStack() as stopped:
            for node in journal.nodes:
                if node.service and node.folder in self._services:
                    self._services[node.folder].stop()
                running.end(self._started(journal, node))
                stopped.enter_context(_vacant(node.folder))
                saved_data.restore(node.folder)
                saved_data.discard(node.folder)
        replace(self._going_back, self._ours.pointer)

    def _commit(self, journal: Journal) -> None:
        self._forget()
        for node in journal.nodes:
            saved_data.discard(node.folder)
        old_runs = self._report_old_processes(journal)
        ping = running.ask(folder := default_data_dir(), "ping")
        if ping and ping["pid"] not in {one.pid for one in running.processes(self._ours)}:
            self._note(
                f"The node in {folder} is running p2pfleet {described(ping)} from another "
                "installation, and was not restarted."
            )
        # Other machines may run the release that was just replaced from a shared folder.
        if not old_runs and (journal.previous or not is_shared(self._ours.environment)):
            delete_unnamed_version(self._ours)

    def _report_old_processes(self, journal: Journal) -> bool:
        """Name the commands that still run the old version; return whether any process does."""
        earlier = [one for one in running.processes(self._ours) if one.pid in journal.processes]
        # On Windows, this process is the child of the new version's python.exe.
        earlier = [one for one in earlier if one.pid not in running.callers()]
        parents = {
            parent.pid
            for node in journal.nodes
            for one in self._started(journal, node)
            for parent in _parents(one)
        }
        old = {one.pid: _command_of(one) for one in earlier if one.pid not in parents}
        starters = (
            {parent.pid for one in earlier if old.get(one.pid) for parent in _parents(one)}
            if WINDOWS
            else ()
        )
        for pid, command in old.items():
            if command and pid not in starters:
                self._note(
                    f"'p2pfleet {command}' (process {pid}) is still running the old version. "
                    "Stop it, as with Ctrl-C, and start it again"
                    + (" with: p2pfleet run" if command == "join" else ".")
                )
        return bool(old)


def _parents(process: psutil.Process) -> list[psutil.Process]:
    with suppress(psutil.Error):
        return list(process.parents())
    return []


def _command_of(process: psutil.Process) -> str:
    """Return the name of a p2pfleet command, without its arguments, which may be secret."""
    words = running.words_of(process)
    pairs = pairwise(words)
    return next((after for word, after in pairs if Path(word).name in _COMMANDS), "")


def _check_room(folder: Path) -> None:
    # The copy, and as much again for a migration.
    needed, free = 2 * saved_data.saved_bytes(folder) + _SPARE_BYTES, shutil.disk_usage(folder).free
    if free < needed:
        raise Failure(
            f"The disk of {folder} has {free // 10**6} MB free, and saving the node's databases "
            f"needs {needed // 10**6} MB. Free some space and run this again."
        )


@contextmanager
def _vacant(folder: Path) -> Iterator[None]:
    """Wait until the node has released its folder, and keep others out during the block."""
    deadline = time.monotonic() + running.STOP_S
    with files.opened(folder / "lock", os.O_RDWR) as descriptor:
        while True:
            with suppress(OSError):
                files.try_lock(descriptor)
                break
            if time.monotonic() > deadline:
                raise Failure(
                    f"The node in {folder} was not seen to stop. Stop it, and run this again."
                )
            time.sleep(0.1)
        yield
