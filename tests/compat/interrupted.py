"""Interrupt a task of the p2pfleet that is on the import path, and keep what it leaves behind.

    PYTHONPATH=RELEASE_CHECKOUT python -P tests/compat/interrupted.py CASE [ARCHIVE]

It works in the current folder, which must be empty. Afterwards that has the model, the input, the
data folder or the cache of ``--local``, and ``facts.json``. The publisher computes alone.
``test_interrupted_jobs.py`` types the same command again with today's code.
"""

from __future__ import annotations

import json
import math
import os
import re
import signal
import sys
import tarfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from pathlib import Path
from typing import Any
from unittest.mock import patch

from click.testing import CliRunner
from PIL import Image

from p2pfleet import __version__
from p2pfleet.cli.main import cli
from p2pfleet.config.network_file import save_network
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.core.state.node.handlers import units
from tests.generation import tiny
from tests.generation.tiny_model import write_model

try:
    from tests.tasks.tiny import WORDS, picture_model, text_model, write
except ModuleNotFoundError:  # the tests of 0.5.0 or earlier are on the path
    from tests.publishing.records.tasks.tiny import WORDS, picture_model, text_model, write

COLOURS = [(row % 256, row // 2, row * 7 % 256) for row in range(400)]
"""The pictures. Release 0.4.0 cuts them into parts of 128, 256 and 16."""
PROMPTS = [str(row) for row in range(5_000)]
TEXTS = [f"{WORDS[5 + row % 5]} {WORDS[5 + row % 3]} " * 130 for row in range(11_000)]
"""2.9 million tokens, which make two parts."""

CLASSIFY = "classify model input --output rows.jsonl"
EMBED = "embed model input.csv --column text --batch 16 --output rows.jsonl"
GENERATE = "generate model input.csv --column text --max-tokens 2 --output rows.jsonl"
CASES = {
    "classify-local": (f"{CLASSIFY} --local", 250),
    "classify-parts": (f"{CLASSIFY} --own-cores 1", 250),
    "classify-first-part": (f"{CLASSIFY} --own-cores 1", 64),
    "embed-local": (f"{EMBED} --local", 480),
    "embed-parts": (f"{EMBED} --own-cores 1", 480),
    "generate-local": (f"{GENERATE} --local", 4_000),
    "generate-folder": (f"{GENERATE} --own-cores 1", 4_000),
}
"""Each command, and the number of computed units at which it is interrupted."""
PLACEHOLDER = "/example"
"""Stands for the working folder in an archive."""


def environment(folder: Path) -> dict[str, str]:
    return {
        "P2PFLEET_DATA_DIR": str(folder / "data"),
        "XDG_CACHE_HOME": str(folder / "cache"),
        "P2PFLEET_LOCAL_DIR": "",
    }


@contextmanager
def computed_units(limit: float = math.inf) -> Iterator[list[int]]:
    """List the units that nodes in this process compute; no command reports a publisher's count.

    Results beyond ``limit`` are dropped, and the process gets Ctrl-C once a unit has settled. So
    the job is partly done, whatever the machine's speed.
    """
    computed: list[int] = []
    handle = units._executed

    def press_ctrl_c(job: Any) -> None:
        while not job.settlement.count("settled"):
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGINT)

    def count(node: Any, job: Any, event: Any, now: int) -> None:
        if len(computed) < limit:
            computed.extend(job.options.items_of(event.unit))
            handle(node, job, event, now)
            if len(computed) >= limit:
                threading.Thread(target=press_ctrl_c, args=[job], daemon=True).start()

    with patch.object(units, "_executed", count):
        yield computed


def write_inputs(task: str) -> None:
    if task == "classify":
        picture_model(Path("model"), side=224)
        Path("input").mkdir()
        for row, colour in enumerate(COLOURS):
            Image.new("RGB", (1, 1), colour).save(f"input/{row}.bmp")
    elif task == "embed":
        limits = {"config.json": {}, "tokenizer_config.json": {"model_max_length": 512}}
        write(text_model(Path("model")), limits)
        Path("input.csv").write_text("\n".join(["text", *TEXTS, ""]))
    else:
        tiny.POSITIONS = 64  # the decoder's tables of angles would be most of the archive
        write_model(Path("model"), context=64)
        Path("input.csv").write_text("\n".join(["text", *PROMPTS, ""]))
    Path("data").mkdir(0o700)
    save_network(Path("data/network.toml"), NetworkFile(NetworkParameters("alone", testnet=True)))
    Path("data/node.toml").write_text(
        'roles = ["publisher"]\nlisten = ["/ip4/127.0.0.1/tcp/0"]\nmdns = false\nupnp = false\n'
    )


def interrupt(line: str, limit: int) -> None:
    """Run a command until it has computed ``limit`` units, and write ``facts.json``."""
    from p2pfleet.cli.jobs import local_network

    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    with (
        computed_units(limit) as computed,
        patch.object(local_network, "sha256", wraps=local_network.sha256) as hashed,
    ):
        result = CliRunner().invoke(cli, [*line.split(), "--json"], catch_exceptions=False)
    assert result.exit_code == 130, result.output
    (home,) = Path().glob("cache/*/local/*/node-0" if hashed.called else "data")
    with computed_units(limit=0):
        result = CliRunner().invoke(cli, ["job", "list", "--data-dir", str(home), "--json"])
    (job,) = json.loads(result.stdout)
    facts = {
        "version": __version__,
        "command": line,
        "job": job["id"],
        "parts": len(job.get("parts", [job])),
        "computed": len(computed),
        "finished": job["settled"],
        "local_key": hashed.call_args.args[0].decode() if hashed.called else None,
        "written_ns": time.time_ns(),
    }
    Path("facts.json").write_text(json.dumps(facts, indent=1) + "\n")


def relocate(folder: Path, old: str, new: str) -> None:
    """Make ``folder`` look as if the release had worked in ``new`` instead of ``old``.

    The release stores paths in its notes, the hash of the input's path in the record of parts, and
    the hash of the working folder and the options in the name of the folder for ``--local``.
    """

    def digest(text: str) -> str:
        return sha256(text.encode()).hexdigest()

    for pattern in ("facts.json", "submitted/*.json", "submitted/*.parts"):
        for file in folder.rglob(pattern):
            text = file.read_text().replace(old, new)
            for name in ("input", "input.csv"):
                text = text.replace(digest(f"{old}/{name}"), digest(f"{new}/{name}"))
            file.write_text(text)
    if key := json.loads((folder / "facts.json").read_text())["local_key"]:
        (kept,) = folder.glob("cache/*/local/*")
        kept.rename(kept.with_name(f"{digest(key)[:12]}-1"))


def archive(file: Path) -> None:
    def keep(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        return None if re.search(r"\.log$|^rows-partial", member.name) else member

    relocate(Path(), os.getcwd(), PLACEHOLDER)
    with tarfile.open(file, "w:xz") as files:
        for path in sorted(Path().iterdir()):
            files.add(path, filter=keep)


if __name__ == "__main__":
    line, limit = CASES[sys.argv[1]]
    os.environ.update(environment(Path.cwd()))
    write_inputs(line.split()[0])
    interrupt(line, limit)
    if sys.argv[2:]:
        archive(Path(sys.argv[2]))
