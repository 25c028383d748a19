"""A project in a network namespace, and the terminal of a stranger who has only its link."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from p2pfleet.testnet.netns import Internet
from tests.e2e.machine import Machine
from tests.support.browser.public_page import commands
from tests.support.e2e.jobs import DIGITS, fetched
from tests.support.waiting import wait_until

PATIENCE_S = 1800
# The default puzzle takes a random time of up to a minute for each key.
EASY = (
    "import p2pfleet.node.project.owner.description as d, p2pfleet.cli.main as m; "
    "d.DEFAULT_BITS = 8; m.main()"
)


def new_project(folder: Path, *more: str) -> list[str]:
    """Return the arguments of Python that create a project."""
    about = folder / "about.md"
    about.write_text("We count birds.\n")
    texts = ["--about", str(about), "--contact", "a@example.org"]
    return ["-I", "-c", EASY, "project", "new", "Birds", *texts, "--no-upnp", *more]


class Project:
    """An owner's node and its page, on a host of ``internet``."""

    def __init__(self, internet: Internet, folder: Path, stack: ExitStack, source: str) -> None:
        self.lab = Machine(internet.host("lab"), folder, stack)
        more = ("--source", source, "--no-visitors", "--data-dir", str(self.lab.folder))
        self.lab.host.run([sys.executable, *new_project(folder, *more)], check=True)
        self.link = self.lab.type("project", "show")["link"]
        self.lab.run()

    def command(self, reader: Machine, system: str, link: str = "") -> str:
        """Return the command that the owner hands out, for her page or its copy at ``link``."""
        assert not commands(wait_until("the page", lambda: fetched(reader, link or self.link)))
        command = self.lab.type("project", "install-command")["install"][system]
        page = self.link.partition("#")[0]
        return command.replace(page, link or page)

    def compute(self) -> None:
        """Publish a job of which the owner computes no share, and verify its results."""
        results = self.lab.folder.with_name("results")
        self.lab.enter(
            "submit", DIGITS / "digits.onnx", DIGITS / "digits.npz", "--split", "0:50", "--output",
            results, "--own-cores", "0", "--quorum", "1", "--wait-for-peers",
        )  # fmt: skip
        assert "36: 36 certified, 36 of them settled" in self.lab.enter("verify", results)


class Terminal:
    """Reads and types on the terminal of a process."""

    def __init__(self, master: int, process: subprocess.Popen) -> None:
        self._master, self.process, self._read = master, process, b""
        threading.Thread(target=self._listen, daemon=True).start()

    def _listen(self) -> None:
        with suppress(OSError):
            while data := os.read(self._master, 4096):
                self._read += data

    @property
    def text(self) -> str:
        # Wine's console moves the cursor in place of a space.
        spaced = re.sub(r"\x1b\[\d*C", " ", self._read.decode(errors="replace"))
        return re.sub(r"\x1b\[[\d;?]*\w", "", spaced)

    def expect(self, words: str) -> None:
        wait_until(words, lambda: words in self.text or self.process.poll() is not None, PATIENCE_S)
        wait_until(words, lambda: words in self.text, 5)

    def type(self, keys: str) -> None:
        os.write(self._master, keys.encode())

    def join(self, home: Path, *declined: str) -> None:
        """Consent, and start the node whose data folder will be below ``home``."""
        self.expect("What is this machine?")
        self.type("\r")
        self.expect("Do you agree")
        assert not list(home.rglob("identity.key"))
        self.type("y\r")
        for question in declined:
            self.expect(question)
            self.type("\r")
        self.expect("Run in the background")
        self.type("n\r")
        self.expect("Start the node now?")
        # With the profile's energy policy, a volunteer pauses while other tests use the CPU.
        config = next(home.rglob("identity.key")).with_name("node.toml")
        config.write_text(config.read_text().replace('based_on = "home"', 'based_on = "none"'))
        self.type("y\r")
        self.expect("status:")


@contextmanager
def terminal(start, command: list[str], **options):
    """Run ``command`` on a new terminal, by a function like ``Popen``."""
    master, slave = os.openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), slave)
    with start(["setsid", "--ctty", *command], **streams, **options) as process:
        os.close(slave)
        opened = Terminal(master, process)
        try:
            yield opened
        finally:
            print(opened.text)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, 9)
    os.close(master)
