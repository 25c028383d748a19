"""Fetch the files of a checkpoint into the folder that an exporter reads."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

from p2pfleet.convert.checkpoint import Checkpoint
from p2pfleet.convert.environment import Converter, script_variables
from p2pfleet.convert.footprint import checkpoint_bytes
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.models import ModelSource
from p2pfleet.models.layout import ADAPTER_CONFIG, ADAPTER_WEIGHTS, SAFETENSORS
from p2pfleet.system.files import cache_folder, link_or_copy

MERGER = Path(__file__).with_name("merger.py")
MERGE_S, MERGE_S_PER_GB = 1200, 1200
"""The time limit. An adapter's patterns are a stranger's regular expressions."""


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
    _check_settings(checkpoint, ModelSource(source / "model.onnx", repository.name))
    size = checkpoint_bytes(repository, checkpoint.weights())

    def fetch(files: list[str], folder: Path) -> None:
        for file in files:
            converter.status(f"reading {repository.spec} ({size / 1e6:,.0f} MB)")
            link_or_copy(repository.fetch(file), folder / file)

    if checkpoint.adapter is None:
        fetch(checkpoint.weights(), source)
        return
    python = converter.python(repository.spec)
    packages, log = converter.peft(python), cache_folder() / "conversion.log"
    (unmerged := work / "unmerged").mkdir()
    (unmerged / ADAPTER_CONFIG).write_text(json.dumps(checkpoint.adapter.options), "utf-8")
    fetch([ADAPTER_WEIGHTS, *checkpoint.weights()], unmerged)
    command = [python, "-I", "-Xutf8", MERGER, checkpoint.architecture, source, unmerged, packages]
    step, limit_s = "merging the adapter", MERGE_S + MERGE_S_PER_GB * size / 1e9
    if failure := converter.run([*map(str, command)], step, log, script_variables(work), limit_s):
        raise P2pfleetError(
            f"{repository.spec} cannot be converted: {failure}.",
            f"Check that it was trained on {checkpoint.adapter.base.spec}, or merge it with peft "
            f"and name that folder. The details are in {log}",
        )
    shutil.rmtree(unmerged)
    _pass_on_changes(repository.fetch("config.json"), work)


def _pass_on_changes(original: Path, work: Path) -> None:
    """Repeat the merger's changes in the target's config.json, which a trial may have rewritten."""
    source, target = (work / folder / "config.json" for folder in ("source", "target"))
    old, new, config = (json.loads(one.read_bytes()) for one in (original, source, target))
    if "text_config" not in config:
        old, new = (one.get("text_config") or one for one in (old, new))
    config |= {key: value for key, value in new.items() if value != old.get(key)}
    target.write_text(json.dumps(config, indent=2), "utf-8")


def _check_settings(checkpoint: Checkpoint, model: ModelSource) -> None:
    """Refuse now what the task would refuse after the download and the conversion."""
    from p2pfleet.tasks.chat_pairs import PairTemplate, takes_messages
    from p2pfleet.tasks.model_config import read_json
    from p2pfleet.tasks.pictures.config import read_picture_config
    from p2pfleet.tasks.sentence_modules import check_no_modules
    from p2pfleet.tasks.text.config import transformer_config

    kind = checkpoint.kind
    try:
        if kind == "text encoder":
            transformer_config(model)
        elif kind in ("text classifier", "reranker"):
            check_no_modules(model, scores_tokens=kind == "reranker")
            if takes_messages(model):
                PairTemplate(model)
        elif kind.startswith("picture") and "architecture" not in read_json(model, "config.json"):
            read_picture_config(model, None, [])
    except P2pfleetError as error:
        if "hf:" not in error.advice:
            error.advice += f" {checkpoint.example()}"
        raise
