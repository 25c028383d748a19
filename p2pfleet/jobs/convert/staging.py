"""Fetch the files of a checkpoint into the folder that an exporter reads."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfleet.jobs.convert.environment import Converter
from p2pfleet.jobs.convert.footprint import checkpoint_bytes
from p2pfleet.system.files import link_or_copy

if TYPE_CHECKING:
    from p2pfleet.jobs.convert.checkpoint import Checkpoint


def stage_settings(checkpoint: Checkpoint, work: Path) -> None:
    """Put the configuration and the tokenizer into ``work/source`` and ``work/target``, once."""
    for file in checkpoint.settings:
        if not (work / "source" / file).exists():
            for path in (work / "source" / file, work / "target" / file):
                path.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(checkpoint.repository.fetch(file), path)
    if template := checkpoint.processor_template():  # tokenizers read only this file
        for folder in ("source", "target"):
            (work / folder / "chat_template.jinja").write_bytes(template.encode(errors="replace"))


def stage_weights(checkpoint: Checkpoint, converter: Converter, work: Path) -> None:
    """Put the weights into ``work/source``, once."""
    repository = checkpoint.repository
    size = checkpoint_bytes(repository, checkpoint.weights())
    for file in checkpoint.weights():
        if not (work / "source" / file).exists():
            converter.status(f"reading {repository.spec} ({size / 1e6:,.0f} MB)")
            link_or_copy(repository.fetch(file), work / "source" / file)
