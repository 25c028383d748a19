"""The files that ``make_files.py`` wrote with a release, and commands that open them."""

from __future__ import annotations

import json
import re
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from click.testing import CliRunner

from p2pfleet.cli.main import cli
from tests.archives import extract
from tests.compat.interrupted import COLOURS
from tests.tasks.tiny import STEPS, softmax

DATA = Path(__file__).parent / "data"
WORDING = {"sentence"}
"""Fields of text for people, which may change."""


class Release:
    def __init__(self, name: str) -> None:
        self.files = DATA / name
        self.facts = json.loads((self.files / "facts.json").read_text())

    def set_clock(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Go back to the day of writing, because jobs and invitations expire."""
        set_clock(monkeypatch, self.facts["written_ns"])

    def unpack(self, to: Path) -> None:
        """Extract the data folders and any results. A node in them stays on loopback."""
        for file in self.files.glob("*.tar.xz"):
            extract(file.read_bytes(), to)
        for config in to.glob("*/node.toml"):
            config.parent.chmod(0o700)
            text = re.sub(r"(?m)^(listen|announce|mdns|visitors) =.*$", "", config.read_text())
            config.write_text(f'listen = ["/ip4/127.0.0.1/tcp/0"]\nmdns = false\n{text}')
            (config.parent / "network.toml").chmod(0o600)


def set_clock(monkeypatch: pytest.MonkeyPatch, now_ns: int) -> None:
    """Let the clock of this process run on from ``now_ns``."""
    offset, time_ns = now_ns - time.time_ns(), time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + offset)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)


def machine_paths(folder: Path) -> list[Path]:
    """Return the files in ``folder`` that name a path of the machine that wrote them."""
    files = filter(Path.is_file, folder.rglob("*"))
    return [file for file in files if re.search(rb"/(tmp|root|work)/", file.read_bytes())]


def check_scores(found: list[float]) -> None:
    """Compare the scores of the pictures of ``interrupted.py`` with NumPy's."""
    logits = (np.array(COLOURS) / 255 - STEPS["image_mean"]) / STEPS["image_std"]
    np.testing.assert_allclose(found, [softmax(row).max() for row in logits], atol=1e-3)


def folder_of(job: str) -> str:
    """Return the name of the data folder that has a job of ``make_files.py``."""
    return {"closed": "closed", "visited": "birds"}.get(job, "data")


def restricted(new: Any, old: Any) -> Any:
    """Return ``new`` without the fields that were added since ``old``, and in its wording."""
    if isinstance(new, dict) and isinstance(old, dict):
        kept = (key for key in old if key in new)
        return {key: old[key] if key in WORDING else restricted(new[key], old[key]) for key in kept}
    if isinstance(new, list) and isinstance(old, list) and len(new) == len(old):
        return list(map(restricted, new, old, strict=False))
    return new


def text_of(*words: object) -> str:
    """Return the output of a command that has to succeed."""
    result = CliRunner().invoke(cli, list(map(str, words)))
    assert result.exit_code == 0, result.output
    return result.stdout


def command(*words: object) -> Any:
    """Return the JSON document of a command that has to succeed."""
    return json.loads(text_of(*words, "--json"))
