"""Follow docs/tutorial.md on terminals in empty home folders, and compare what the commands print.

The laptop and the friend share a router, and the server is outside it. These things differ from
what a reader does:

- The installer and ``convert`` download, so they run outside the namespaces.
- Each machine has the Python that p2pfleet needs, so the installer fetches none.
- Keys have an easy puzzle, and the friend's node neither pauses nor yields for other programs.
- ``scp`` is a local copy, and the server's ``/usr/local`` is a folder in its home.
- The host gets its certificate from pebble, and runs without systemd.
  ``tests/packaging/test_host_service.py`` covers the service.

Run the long test with ``-s`` to see the whole output of each command.
"""

from __future__ import annotations

import csv
import html
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import click
import pytest

from p2pfleet.cli.main import cli
from p2pfleet.installation.pythons import VERSION
from tests.e2e.hosted import DIRECTORY, HostedInternet, Machine, hosted_internet, wants_pebble
from tests.packaging.conftest import CHECKOUT
from tests.packaging.stranger import PATIENCE_S, Terminal, terminal
from tests.support.installation import _copy_checkout
from tests.support.waiting import wait_until

PAGE, FILES = CHECKOUT / "docs" / "tutorial.md", CHECKOUT / "docs" / "tutorial"
SERVER = "guestbooks.example.org"
HOMES = {"laptop": "/home/you", "friend": "/home/friend", "server": "/root"}
# What the reader copies from the output of an earlier command.
COPIED = {
    "LINK": r"(?m)^link +(\S+)",
    "ARCHIVE": r"scp (\S+)",
    "TOKEN": r"p2pfleet-host-1:\S+",
    "KEY": r"p2pfleet-secret-1:\S+",
}
QUESTION = r"(?im)(\[y/n.*\]:|machine\? \[1\]:|\(it is not shown\):) ?(\w*)$"
# Ids, sizes on disk, digits that depend on the processor, and the extent of random checks.
VARIES = (
    r"12D3KooW\w+|(?<![\w.])[0-9a-f]{8,64}\b|[\d.]+ MiB|(?<=\b0\.\d\d)\d+"
    r"|\d+(?= of 60 \w+ re-executed)|(?<=none wrong: ).*|\nvotes: .*"
)


@dataclass(frozen=True)
class Step:
    """A command with its output on the page. An edit of the table has a diff and no command."""

    machine: str
    command: str
    shown: str


def steps() -> list[Step]:
    found = []
    for kind, block in re.findall(r"(?ms)^```(\w*)\n(.*?)^```$", PAGE.read_text("utf-8")):
        if kind == "diff":
            found.append(Step("laptop", "", block))
        else:
            before, *parts = re.split(r"(?m)^(\w+)[$#] (.+)\n", block)
            assert (kind, before) == ("console", ""), "the test would skip this block"
            found += map(Step, parts[::3], parts[1::3], parts[2::3], strict=False)
    return found


def matches(shown: str, printed: str) -> bool:
    """Compare two outputs. ``...`` stands for a part of a line, or by itself for any lines."""

    def lines(text: str) -> list[str]:
        masked = re.sub(VARIES, "", text).splitlines()
        return [" ".join(line.split()) + "\n" for line in masked if line.strip()]

    pattern = "".join(
        r"(?:.*\n)*" if line == "...\n" else ".*".join(map(re.escape, line.split("...")))
        for line in lines(shown)
    )
    return re.fullmatch(pattern, "".join(lines(printed))) is not None


class Reader:
    """Types the steps, each in a new terminal, and records where the page differs."""

    def __init__(self, net: HostedInternet) -> None:
        self.net, router = net, net.internet.router("home")
        self.machines = {"server": net.server(SERVER)}
        for name in ("laptop", "friend"):
            self.machines[name] = Machine(net, net.internet.host(name, behind=router))
            clone = _copy_checkout(self.machines[name].home / "p2pfleet")
            replace(clone / "p2pfleet/core/model/puzzle.py", "_BITS = 18", "_BITS = 8")
        self.folders = {name: machine.home for name, machine in self.machines.items()}
        for home in self.folders.values():
            (programs := home / "usr/local/bin").mkdir(parents=True)
            (programs / f"python{VERSION}").symlink_to(Path(sys.executable).resolve())
        self.copied: dict[str, str] = {}
        self.nodes: dict[str, Terminal] = {}
        self.differences: list[str] = []

    def follow(self, step: Step) -> None:
        name, printed = step.machine, ""
        line = re.sub("|".join(COPIED), lambda word: self.copied[word[0]], step.command)
        print(f"{name}$ {step.command}")
        match shlex.split(line):
            case []:
                old, new = (one[1:] for one in step.shown.splitlines())
                replace(self.folders[name] / "comments.csv", old, new)
                return
            case ["cd", folder]:
                self.folders[name] /= folder
            case ["scp", file, target]:
                assert target == f"root@{SERVER}:"
                shutil.copy(file, self.folders["server"])
            case ["p2pfleet", "project", "host", _]:
                printed = self.enter(step, f"{line} --acme-directory {DIRECTORY} --no-service")
                self.enter(step, "p2pfleet run")
                wait_until("the page answers", lambda: self.machines["friend"].certificate(SERVER))
                self.nodes["laptop"].type("\x03")
                self.nodes["laptop"].process.wait(PATIENCE_S)
            case _:
                printed = self.enter(step, line.replace("/usr/local", "~/usr/local"))
        for word, pattern in COPIED.items():
            self.copied.update((word, value) for value in re.findall(pattern, printed))
        printed = printed.replace(str(self.machines[name].home), HOMES[name])
        printed = printed.replace("/root/usr/local", "/usr/local")
        if not matches(step.shown, printed):
            self.differences.append(f"{step.command}\nshown:\n{step.shown}printed:\n{printed}")

    def open_terminal(self, name: str, line: str):
        machine, downloads = self.machines[name], re.search(r"install\.py| hf:", line)
        inherited = os.environ if downloads else self.net.environment
        dropped = ("P2PFLEET_", "XDG_", "DBUS_", "HF_HOME", "VIRTUAL_ENV")
        variables = {key: value for key, value in inherited.items() if not key.startswith(dropped)}
        variables |= {
            "HOME": str(machine.home), "PATH": f"{machine.home}/usr/local/bin:/usr/bin:/bin",
            "SHELL": "/bin/bash", "TERM": "dumb", "UV_PYTHON_DOWNLOADS": "never",
        }  # fmt: skip
        shell = ["bash", "-c", f"[ -f ~/.bashrc ] && . ~/.bashrc; {line}"]
        command = shell if downloads else machine.command(*shell)
        return terminal(subprocess.Popen, command, env=variables, cwd=self.folders[name])

    def enter(self, step: Step, line: str) -> str:
        """Run a command until it ends or its node is ready, and answer as the page does."""
        name, answered = step.machine, 0
        answers = [typed or self.copied["KEY"] for _, typed in re.findall(QUESTION, step.shown)]
        ready = "project page: listening"
        stack = self.net.stack.enter_context(ExitStack())
        window = stack.enter_context(self.open_terminal(name, f"{line}; echo exit code $?."))

        def settled() -> str:
            nonlocal answered
            text = window.text.replace("\r\n", "\n")
            if len(re.findall(QUESTION, text)) > answered:
                assert answers[answered:], f"the page does not answer this:\n{text}"
                if "Run in the background" in text:
                    config = self.machines[name].home / ".local/share/p2pfleet/node.toml"
                    replace(config, 'based_on = "home"', 'based_on = "none"')
                    self.net.stack.callback(self.enter, step, "p2pfleet service stop")
                window.type(answers[answered] + "\r")
                answered += 1
            return text if re.search(rf"(exit code \d+\.|{ready}.*)\n", text) else ""

        printed, ended, code = wait_until(line, settled, PATIENCE_S).partition("exit code ")
        if ended:
            stack.close()
            assert code == "0.\n", printed
        else:
            self.nodes[name] = window
        return printed

    def public_page(self) -> str:
        body = self.machines["friend"].get(SERVER, 443, "/")[2].decode()
        text = re.sub(r"(?s)<(script|style).*?</\1>|<.*?>", " ", body)
        return " ".join(html.unescape(text).split())


def replace(file: Path, old: str, new: str) -> None:
    text = file.read_text("utf-8")
    assert text.count(old) == 1, (file, old)
    file.write_text(text.replace(old, new), "utf-8")


def test_the_commands_options_and_files_of_the_tutorial_exist() -> None:
    files = {file.name for file in FILES.iterdir()}
    commands = [shlex.split(step.command) for step in steps() if step.command[:9] == "p2pfleet "]
    assert commands
    for _, *words in commands:
        command = cli
        while isinstance(command, click.Group):
            command = command.get_command(click.Context(command), name := words.pop(0))
            assert command, name
        options = {flag for one in command.params for flag in one.opts + one.secondary_opts}
        assert {word for word in words if word.startswith("--")} <= options
        if "--output" in words:
            files.add(words[words.index("--output") + 1])
        assert {word for word in words if word.endswith((".csv", ".txt", ".jsonl"))} <= files


def test_outputs_may_differ_only_in_what_varies() -> None:
    shown = "job 5b86e84b9fda\n...\n60 done, 0.77170163 ...\n"
    printed = "job ba0503f73267\nwaiting\n60 done, 0.7717 sure\n"
    assert matches(shown, printed)
    for old, new in (("60", "59"), ("0.77", "0.87"), ("job", "warning\njob"), ("done", "failed")):
        assert not matches(shown, printed.replace(old, new))


def labels(file: Path) -> dict[str, str]:
    return {row["comment"]: row["answer"] for row in csv.DictReader(file.read_text().splitlines())}


@pytest.mark.e2e
@pytest.mark.long
@wants_pebble
def test_the_tutorial_runs_as_written_and_prints_what_it_shows(tmp_path: Path) -> None:
    with hosted_internet(tmp_path) as net:
        reader = Reader(net)
        *story, leave, remove = steps()
        for step in story:
            reader.follow(step)
        # The leaderboard counts accepted results, so this fails if the publisher computed alone.
        listed = r"Moods of visitors ✓ Finished .* Friend 60 texts 60 prompts"
        wait_until(listed, lambda: re.search(listed, reader.public_page()), 120)
        reader.follow(leave)
        reader.follow(remove)
        assert not any("Traceback" in node.text for node in reader.nodes.values())
    assert not reader.differences, "\n".join(reader.differences)
    alone, public = (labels(reader.folders["laptop"] / x) for x in ("moods.csv", "public.csv"))
    assert public == alone
    assert Counter(alone.values()) == {"positive": 31, "negative": 29}
