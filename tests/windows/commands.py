"""``p2pfleet`` commands and nodes on Windows, as ``tests.e2e.local`` has them on Linux."""

from __future__ import annotations

import json
import subprocess
import threading
from pathlib import Path
from typing import Any

from p2pfleet.adapters.control.client import ControlClient
from tests.support.waiting import wait_until
from tests.windows import wine

PATIENCE_S = 300.0


def _words(arguments: tuple[object, ...]) -> list[object]:
    converted = [wine.path(word) if isinstance(word, Path) else word for word in arguments]
    return ["-P", "-m", "p2pfleet.cli.main", *converted]


def p2pfleet(*arguments: object, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run a command to its end. A ``Path`` becomes a Windows name."""
    return wine.run(*_words(arguments), encoding="cp1252", **options)


def document(*arguments: object, **options: Any) -> Any:
    """Return the JSON document of a command that has to succeed."""
    done = p2pfleet(*arguments, "--json", **options)
    assert done.returncode == 0, f"{arguments}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    return json.loads(done.stdout)


class Publisher:
    """A publishing node that can be killed and started again. Leaving the block kills it."""

    def __init__(self, data_dir: Path, network: Path) -> None:
        self.data_dir = data_dir
        self.client = ControlClient(data_dir, timeout_s=PATIENCE_S)
        self.arguments = (
            "run", "--profile", "publisher", "--network", network, "--data-dir", data_dir,
            "--listen", "/ip4/127.0.0.1/tcp/0",
        )  # fmt: skip
        self.log: list[bytes] = []

    def __enter__(self) -> Publisher:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        print(b"".join(self.log).decode("cp1252", errors="replace")[-4000:])

    def start(self) -> None:
        self.process = wine.start(*_words(self.arguments), stderr=subprocess.STDOUT)
        threading.Thread(target=self.log.extend, args=[self.process.stdout], daemon=True).start()

    def wait_until_up(self) -> None:
        def up() -> bool:
            assert self.process.poll() is None, "the node ended"
            return self.client.alive()

        wait_until("the Windows node answers", up, PATIENCE_S)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
