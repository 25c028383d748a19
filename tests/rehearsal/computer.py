"""A rehearsal's machine, with a home folder, a disk that can fill, and a transcript."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import threading
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.adapters.browser.real_tab import ENGINE
from tests.e2e.hosted import HostedInternet, Machine, write_program
from tests.packaging.stranger import terminal
from tests.rehearsal.materials import PACKAGES
from tests.support.waiting import wait_until

DISK = "size=16g"
PUZZLE_BITS = 8
_BEGAN = time.monotonic()


def minutes() -> str:
    return "{:02}:{:02}".format(*divmod(int(time.monotonic() - _BEGAN), 60))


def say(text: str) -> None:
    print(minutes(), text, flush=True)


def until(what: str, holds, patience_s: float = 600):
    """Wait until ``holds`` returns a true value. It is called seldom, since it runs commands."""
    return wait_until(what, holds, patience_s, pause_s=3)


class Computer(Machine):
    """Runs the installed command. ``transcript`` gets its commands, ``log`` its node's output."""

    def __init__(self, net: HostedInternet, host, programs: Path) -> None:
        super().__init__(net, host)
        self.name, self.node = host.name, None
        self._disk = self.home / ".local"
        self._disk.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", DISK, "disk", self._disk], check=True)
        self.folder = self._disk / "share" / "p2pfleet"
        shutil.copytree(ENGINE, self.home / ".cache" / "p2pfleet" / ENGINE.name)
        (self.home / "tmp").mkdir()
        (self.home / "tmp").chmod(0o1777)
        self.environment = PACKAGES | {
            "HOME": str(self.home),
            "TMPDIR": str(self.home / "tmp"),
            "LANG": "C.UTF-8",
            "PATH": f"{self.home / 'bin'}:/usr/sbin:{os.defpath}",
            "SSL_CERT_FILE": str(net.roots),
            "PYTHONPATH": str(Path(__file__).with_name("clock")),
            "REHEARSAL_CLOCK": str(net.folder / "clock"),
        }
        self.use(programs)
        self._write_entrance()

    def use(self, programs: Path, script: Path | None = None) -> None:
        """Let ``p2pfleet`` be that installation's command, or a ``script`` that uses it."""
        python = str(programs / "python")
        command = [python, "-P", str(script)] if script else [str(programs / "p2pfleet")]
        write_program(self.home / "bin", python, command, PUZZLE_BITS)

    def _write_entrance(self) -> None:
        """Write the script ``enter``, with which a developer runs a command on this machine."""
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        enter = ["nsenter", f"--mount=/proc/{os.getpid()}/ns/mnt", "env", "-iC", str(self.home)]
        line = shlex.join([*enter, *variables, *super().command()])
        (self.home / "enter").write_text(f'#!/bin/sh\nexec {line} "$@"\n')
        (self.home / "enter").chmod(0o755)

    def command(self, *arguments) -> list[str]:
        # Linux shares the processor equally among sessions.
        return super().command("setsid", *arguments)

    def record(self, line: str, printed: str) -> None:
        with (self.home / "transcript").open("a") as file:
            print(f"[{minutes()}] $ {line[:400]}\n{printed}", file=file)

    def shell(self, line: str, typed: str = "", check: bool = True):
        done = super().shell(line, typed, check)
        self.record(line, done.stderr + done.stdout)
        return done

    def agree_to(self, question: str, *arguments: str) -> str:
        """Run a command in a terminal, answer its question with yes, and return what it showed."""
        command = super().command("p2pfleet", *arguments)
        with terminal(subprocess.Popen, command, env=self.environment, cwd=self.home) as shown:
            shown.expect(question)
            shown.type("y\r")
            code = shown.process.wait(1200)
        self.record(shlex.join(["p2pfleet", *arguments]), shown.text)
        assert code == 0, shown.text
        return shown.text

    def ask(self, *arguments, check: bool = True):
        """Return a command's JSON document, without a line in the transcript."""
        line = shlex.join(["p2pfleet", *map(str, arguments), "--json"])
        return json.loads(super().shell(line, check=check).stdout)

    def run(self) -> None:
        """Start the node, and wait until it answers."""
        self.node = self.spawn("p2pfleet", "run")
        self._wait_for_node()

    def _wait_for_node(self) -> None:
        def answers():
            assert self.node.poll() is None, self.log()
            return self.ask("status", check=False).get("peer")

        self.peer = until(f"the node of {self.name} answers", answers)

    def executed(self) -> int:
        """Count the units that the node has computed since its start."""
        return self.ask("status")["executed"]

    def is_computing(self) -> bool:
        return self.ask("status")["state"]["sentence"].startswith("computing")

    def configure(self, old: str, new: str) -> None:
        config = self.folder / "node.toml"
        assert old in config.read_text()
        config.write_text(config.read_text().replace(old, new, 1))

    @contextmanager
    def offline(self):
        """Drop all packets, and come back with a new address."""
        self._net.internet.cut([self.host])
        yield
        self.host.renumber()
        self._net.internet.heal()

    def fill_disk(self) -> None:
        """Take all free space, also what the node has made since the last call."""
        if not (file := self._disk / "holiday.mp4").exists():
            self._resize(f"size={shutil.disk_usage(self._disk).used + 2**26}")
        with suppress(OSError), file.open("ab", buffering=0) as film:
            while film.write(bytes(2**20)):
                pass

    def free_disk(self) -> None:
        (self._disk / "holiday.mp4").unlink()
        self._resize(DISK)

    def _resize(self, size: str) -> None:
        subprocess.run(["mount", "-o", f"remount,{size}", self._disk], check=True)


class Worker(Computer):
    """An unattended machine, whose node has a numbered folder inside the data folder."""

    def join(self, link: str) -> None:
        """Join and start the node with one line."""
        options = ("--agree", "--start", "--profile", "worker", "--name", self.name)
        self.node = self.spawn("p2pfleet", "join", link, *options)

        def listed():
            assert self.node.poll() is None, self.log()
            return Computer.ask(self, "status", check=False).get("workers")

        (worker,) = until("`status` lists the worker", listed)
        self.folder = Path(worker["folder"])
        self._wait_for_node()

    def ask(self, *arguments, check: bool = True):
        return super().ask(*arguments, "--data-dir", self.folder, check=check)


def signal_tree(process: subprocess.Popen, number: int) -> None:
    """Send a signal to a process and all its descendants."""
    root = psutil.Process(process.pid)
    for one in (root, *root.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            one.send_signal(number)


@contextmanager
def equal_priorities():
    """Keep raising the sandboxes and browsers of all machines to normal priority.

    They take the lowest, and would get no processor time beside the laptop's own work.
    """
    ended = threading.Event()

    def keep() -> None:
        while not ended.wait(2):
            for one in psutil.Process().children(recursive=True):
                with suppress(OSError, psutil.Error):
                    for thread in one.threads() if one.nice() == 19 else ():
                        os.sched_setscheduler(thread.id, os.SCHED_OTHER, os.sched_param(0))
                        os.setpriority(os.PRIO_PROCESS, thread.id, 0)
                    Path(f"/proc/{one.pid}/autogroup").write_text("0")

    threading.Thread(target=keep, daemon=True).start()
    try:
        yield
    finally:
        ended.set()
