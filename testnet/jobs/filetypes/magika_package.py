"""Find the model in the magika package, which is downloaded if it is not installed."""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from packages import require

from p2pfleet import P2pfleetError

PACKAGE = "magika==1.0.3"
MODEL_SHA256 = "fe2d2eb49c5f88a9e0a6c048e15d6ffdf86235519c2afc535044de433169ec8c"


@dataclass(frozen=True)
class FileModel:
    """The model file, its labels, and the layout of its input."""

    file: Path
    labels: tuple[str, ...]
    begin: int
    """The input is the first ``begin`` bytes of a file, then its last ``end`` bytes."""
    end: int
    block: int
    """Bytes read from each end of the file, before whitespace is stripped."""
    padding: int
    """The token that pads short files."""
    smallest: int
    """Shorter files are skipped."""

    def features(self, data_begin: bytes, data_end: bytes) -> NDArray[np.int32] | None:
        """Return the model input for a file, int32 [begin + end], or None if it is too short.

        ``data_begin`` and ``data_end`` are its first and last ``block`` bytes. Leading and trailing
        whitespace is ignored.
        """
        found = np.full(self.begin + self.end, self.padding, np.int32)
        first = data_begin.lstrip()[: self.begin]
        last = data_end.rstrip()[-self.end :]
        if len(first) < self.smallest:
            return None
        found[: len(first)] = np.frombuffer(first, np.uint8)
        if last:
            found[-len(last) :] = np.frombuffer(last, np.uint8)
        return found


def find_model() -> FileModel:
    """Find the model by its hash. A later ``import magika`` loads the same package."""
    require(PACKAGE)
    spec = find_spec("magika")
    assert spec is not None
    assert spec.origin is not None
    for file in sorted((Path(spec.origin).parent / "models").glob("*/model.onnx")):
        if hashlib.sha256(file.read_bytes()).hexdigest() == MODEL_SHA256:
            return _described(file)
    raise P2pfleetError(
        "The installed magika has a different model from the one that this example expects.",
        f"Install {PACKAGE}, or uninstall magika so that the script fetches that version.",
    )


def _described(file: Path) -> FileModel:
    config = json.loads(file.with_name("config.min.json").read_text(encoding="utf-8"))
    return FileModel(
        file=file,
        labels=tuple(config["target_labels_space"]),
        begin=config["beg_size"],
        end=config["end_size"],
        block=config["block_size"],
        padding=config["padding_token"],
        smallest=config["min_file_size_for_dl"],
    )
