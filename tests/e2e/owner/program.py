"""Start commands with the checkout's code or with a release's, as forks of one process."""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

from p2pfleet.local.fork_server import PROGRAM, ForkedProcess, ForkServer
from tests.archives import extract

CHECKOUT = Path(__file__).parents[3]
_IMPORTED = (
    "tests.e2e.forked_commands", "p2pfleet.cli.tasks.commands", "p2pfleet.cli.jobs.job",
    "p2pfleet.cli.project.commands", "p2pfleet.local.embedded", "p2pfleet.api.task_run",
    "p2pfleet.tasks.embed", "pyarrow.parquet", "onnx", "tokenizers", "httpx", "tomlkit",
)  # fmt: skip


@dataclass(frozen=True, eq=False)
class Command:
    """A process, whose streams go to ``log`` with the suffixes ``.out`` and ``.err``."""

    words: tuple[str, ...]
    process: ForkedProcess
    log: Path

    @property
    def code(self) -> int | None:
        return self.process.poll()

    @property
    def ended(self) -> bool:
        return self.code is not None

    @property
    def stderr(self) -> str:
        return self.log.with_suffix(".err").read_text(errors="replace")

    @property
    def document(self) -> Any:
        return json.loads(self.log.with_suffix(".out").read_text() or "{}")

    @property
    def is_unknown(self) -> bool:
        """Whether the program lacks this command or one of its options."""
        return self.code == 2 and bool(re.search(r"(?i)no such (command|option)", self.stderr))

    def __str__(self) -> str:
        return f"p2pfleet {' '.join(self.words)[:200]} -> {self.code}\n{self.stderr[-1500:]}"


@dataclass(frozen=True)
class Program:
    """The command line of the checkout, or of the commit ``release``."""

    server: ForkServer
    release: str | None

    def start(self, words: Sequence[str], folder: Path, log: Path, **flags: bool) -> Command:
        """Start a command in ``folder``, with the ``flags`` that ``small_scale.py`` reads."""
        variables = {f"XDG_{kind}_HOME": str(folder / "home") for kind in ("DATA", "CONFIG")}
        variables["P2PFLEET_LOCAL_DIR"] = str(folder / "home" / "local")
        variables |= {f"P2PFLEET_TEST_{name.upper()}": "1" * on for name, on in flags.items()}
        wrapped = {
            "variables": variables,
            "namespace": None,
            "module": f"{__package__}.small_scale",
        }
        with log.with_suffix(".out").open("w") as out, log.with_suffix(".err").open("w") as err:
            process = self.server.start(
                [*PROGRAM, "--wrapped", json.dumps(wrapped), *words], out.fileno(),
                errors=err.fileno(), folder=str(folder), bound=True,
            )  # fmt: skip
        return Command(tuple(words), process, log)


@contextmanager
def open_program(release: str | None, folder: Path) -> Iterator[Program]:
    """Give the program. The code of ``release`` is unpacked into ``folder``, without its tests."""
    paths = [str(CHECKOUT), os.environ["PYTHONPATH"]]
    if release:
        archive = ["git", "archive", release, ".", ":!tests"]
        extract(subprocess.check_output(archive, cwd=CHECKOUT), folder)
        paths.insert(0, str(folder))
    with (
        patch.dict(os.environ, PYTHONPATH=os.pathsep.join(paths)),
        closing(ForkServer(_IMPORTED)) as server,
    ):
        yield Program(server, release)
