"""Fetch the files of a checkpoint into the folder that an exporter reads."""

import shutil
from pathlib import Path

from p2pfleet.convert.adapter_merge import merge_adapter
from p2pfleet.convert.checkpoint import Checkpoint
from p2pfleet.convert.environment import Converter
from p2pfleet.convert.footprint import checkpoint_bytes
from p2pfleet.convert.settings_check import check_settings
from p2pfleet.models import ModelSource
from p2pfleet.models.layout import SAFETENSORS
from p2pfleet.system.files import link_or_copy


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
    """Put the weights into ``work/source``, once, and merge an adapter into them.

    The settings must be staged. Raises :class:`P2pfleetError`.
    """
    repository, source = checkpoint.repository, work / "source"
    if any((source / file).exists() for file in SAFETENSORS):
        return
    check_settings(checkpoint, ModelSource(source / "model.onnx", repository.name))
    size = checkpoint_bytes(repository, checkpoint.weights())

    def fetch(files: list[str], folder: Path) -> None:
        for file in files:
            converter.status(f"reading {repository.spec} ({size / 1e6:,.0f} MB)")
            link_or_copy(repository.fetch(file), folder / file)

    if checkpoint.adapter is None:
        fetch(checkpoint.weights(), source)
        return
    merge_adapter(checkpoint, converter, work, size, fetch)
