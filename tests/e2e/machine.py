"""A host in a network namespace, on which a test types commands as a user would."""

from __future__ import annotations

import json
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from p2pfleet.testnet.netns import Host
from tests.e2e.local import COMMAND, NodeProcess, run
from tests.support.waiting import wait_until


class Machine:
    """A host with its own default data folder, that counts the commands typed on it."""

    def __init__(self, host: Host, folder: Path, stack: ExitStack) -> None:
        self.host = host
        self.folder = folder / host.name
        self.typed: list[str] = []
        self._stack = stack

    def _command(self, *arguments: str | Path) -> list[str]:
        self.typed.append(" ".join(map(str, arguments[:2])))
        variable = f"P2PFLEET_DATA_DIR={self.folder}"
        return self.host.command(["env", variable, *COMMAND, *arguments])

    def enter(self, *arguments: str | Path, code: int = 0) -> str:
        """Run a command that has to exit with ``code``, and return its standard output."""
        done = run(self._command(*arguments), timeout_s=300)
        assert done.returncode == code, f"{arguments}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def type(self, *arguments: str | Path) -> Any:
        """The same with ``--json``; return the document."""
        return json.loads(self.enter(*arguments, "--json"))

    def run(self, *arguments: str) -> NodeProcess:
        """Start a node, by default with ``run``."""
        # With the profile's energy policy, a volunteer pauses while other tests use the CPU.
        config = self.folder / "node.toml"
        config.write_text(config.read_text().replace('based_on = "home"', 'based_on = "none"'))
        node = NodeProcess(self.folder)
        node._arguments = self._command(*arguments or ["run"])
        self._stack.callback(node.stop)
        node.start()
        return node

    def serve(self, *arguments: str) -> str:
        """Run a command that serves a dashboard until the test ends; return its first address."""
        log = self.folder.with_name(f"{self.host.name}-{arguments[0]}.log")
        with log.open("wb") as file:
            process = subprocess.Popen(
                self._command(*arguments), stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        self._stack.enter_context(process)
        self._stack.callback(process.terminate)

        def address() -> str:
            assert process.poll() is None, log.read_text()
            found = re.search(r"(http://\S+)\s", log.read_text())
            return found[1] if found else ""

        return str(wait_until("it prints its address", address))
