"""Merge a LoRA adapter into the weights of its base model, by running ``merger.py``."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

from p2pfleet.convert.checkpoint import Checkpoint
from p2pfleet.convert.environment import Converter, script_variables
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.models.layout import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from p2pfleet.system.files import cache_folder

MERGER = Path(__file__).with_name("merger.py")
MERGE_S, MERGE_S_PER_GB = 1200, 1200
"""The time limit. An adapter's patterns are a stranger's regular expressions."""


def merge_adapter(
    checkpoint: Checkpoint, converter: Converter, work: Path, size: int,
    fetch: Callable[[list[str], Path], None],
) -> None:  # fmt: skip
    """Put the merged weights into ``work/source``. Raises :class:`P2pfleetError`."""
    assert checkpoint.adapter is not None
    repository, source = checkpoint.repository, work / "source"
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
