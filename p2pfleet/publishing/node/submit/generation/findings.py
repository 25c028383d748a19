"""Keep what the trial of a language model has found, so that later jobs need not repeat it.

A trial reads the longest text and generates a few tokens, which takes half a minute with three
billion parameters. Its findings depend on the model, the terms, the machine and that text's length,
but not on its words. The file holds no token of a prompt or an answer, and may be deleted.
"""

import threading
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from p2pfleet.adapters.store.json_file import JsonFile
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.ports.sandbox import ModelSignature
from p2pfleet.publishing.node.submit.generation.timing import Pace
from p2pfleet.publishing.node.submit.limits import Usage

TRIALS_FILE: Final = "trials.json"
TRIALS_MAX: Final = 64
SIMILAR: Final = 1.25
"""Texts whose lengths differ by more than this factor need a trial each."""


class Findings(NamedTuple):
    """What a trial has learnt about a model, from texts of up to ``longest_text`` tokens.

    Attributes:
        output: A short answer.
        uncheckable: Why one pass cannot confirm an answer; empty if it can.
    """

    pace: Pace
    longest_text: int
    output: bytes
    uncheckable: str


class StoredTrial(msgspec.Struct, frozen=True):
    """A trial, with the ``key`` of its model, terms and machine, and the needs that it added.

    Only a short trial has the model's ``signature``. It serves texts of any length.
    """

    key: str
    findings: Findings
    usage: Usage
    needs: tuple[str, ...]
    signature: ModelSignature | None = None

    def covers(self, text: int) -> bool:
        """Whether it can stand in for a trial with a longest text of so many tokens.

        A much longer trial would ask too much of volunteers. A model's context usually ends at a
        power of two, so only a trial shows that a text may pass the next one.
        """
        tried = self.findings.longest_text
        return tried / SIMILAR <= text <= min(tried * SIMILAR, 1 << (tried - 1).bit_length())

    def usage_for(self, text: int) -> Usage:
        """Return its usage, as if all memory beside the weights grew with a longer text."""
        own = max(0, self.usage.memory_bytes - self.usage.weights_bytes)
        more = own * max(0, text - self.findings.longest_text) // self.findings.longest_text
        return msgspec.structs.replace(self.usage, memory_bytes=self.usage.memory_bytes + more)


class StoredTrials:
    """The latest trials of a data folder. The methods block, and ignore a damaged file."""

    def __init__(self, folder: Path) -> None:
        self._file = JsonFile[list[StoredTrial]](folder / TRIALS_FILE, [], "", list[StoredTrial])
        self._lock = threading.Lock()

    def find(self, key: str, text: int) -> StoredTrial | None:
        """Return the newest trial with this key that covers the text."""
        whole = (one for one in self._load() if one.key == key and one.signature is None)
        return next((one for one in whole if one.covers(text)), None)

    def find_short(self, key: str) -> StoredTrial | None:
        """Return the newest short trial with this key."""
        return next((one for one in self._load() if one.key == key and one.signature), None)

    def add(self, trial: StoredTrial) -> None:
        """Store a trial, unless the disk refuses."""
        with self._lock, suppress(P2pfleetError):
            self._file.save([trial, *self._load()][:TRIALS_MAX])

    def _load(self) -> list[StoredTrial]:
        with suppress(P2pfleetError):
            return self._file.load()
        return []
