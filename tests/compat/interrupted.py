"""The inputs of the interrupted tasks in ``data``, and a way to stop a task after some units."""

from __future__ import annotations

import math
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

from PIL import Image

from p2pfleet.config.network_file import save_network
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.core.state.node.handlers import units
from tests.generation import tiny
from tests.generation.tiny_model import write_model

try:
    from tests.tasks.tiny import WORDS, picture_model, text_model, write
except ModuleNotFoundError:  # the tests of 0.5.0 or earlier are on the path
    from tests.jobs.tasks.tiny import WORDS, picture_model, text_model, write

COLOURS = [(row % 256, row // 2, row * 7 % 256) for row in range(400)]
"""The pictures. Release 0.4.0 cuts them into parts of 128, 256 and 16."""
PROMPTS = [str(row) for row in range(5_000)]
TEXTS = [f"{WORDS[5 + row % 5]} {WORDS[5 + row % 3]} " * 130 for row in range(11_000)]
"""2.9 million tokens, which make two parts."""

CLASSIFY = "classify model input --output rows.jsonl"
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
