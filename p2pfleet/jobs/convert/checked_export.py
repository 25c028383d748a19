"""Run an exporter in the converter's environment, and check what it writes."""

from __future__ import annotations

import dataclasses
import json
import os
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfleet.adapters.models import (
    ModelSource,
)
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.convert.environment import Converter
from p2pfleet.jobs.convert.footprint import checkpoint_bytes
from p2pfleet.jobs.convert.staging import stage_settings, stage_weights
from p2pfleet.system import usable_memory
from p2pfleet.system.files import cache_folder

if TYPE_CHECKING:
    from p2pfleet.jobs.convert.checkpoint import Checkpoint

ROUNDING = 2
"""Raise this when rounding improves. Earlier conversions stay in use, so that their jobs resume."""
LANGUAGE_MODEL = "language model"
EXPORTER = Path(__file__).with_name("exporter.py")
DECODER_EXPORTER = EXPORTER.with_name("decoder_exporter.py")
SOUND_EXPORTER = EXPORTER.with_name("sound_exporter.py")
EXPORT_S, EXPORT_S_PER_GB = 1200, 600
"""The time limit. A chat template is a stranger's program, and may never end."""

# The exporter gets no other variable, so no token.
_INHERITED = ("PATH", "LANG", "LC_ALL", "LD_LIBRARY_PATH", "SYSTEMROOT")
_OFFLINE = {"HF_HUB_OFFLINE": "1", "ORT_DISABLE_TELEMETRY": "1", "USE_HUB_KERNELS": "NO"}


def export_checked(
    checkpoint: Checkpoint, precision: str, converter: Converter, python: Path, work: Path
) -> dict[str, object]:
    """Export the model into ``work/target`` and check it. Return what is recorded about it."""
    from p2pfleet.jobs.convert.proof import Mismatch, loss_of, prove

    repository, probes = checkpoint.repository, work / "probes.json"
    model, failure = ModelSource(work / "target" / "model.onnx", repository.name), ""
    for builder in (True, False):
        try:
            run_exporter(checkpoint, converter, python, work, precision=precision, builder=builder)
        except P2pfleetError:
            if not failure:
                raise
            break
        try:
            record: dict[str, object] = {"distances": prove(model, probes, status=converter.status)}
            if precision != "float32":
                converter.status("measuring the loss")
                record |= {"rounding": ROUNDING, "loss": loss_of(model, probes)}
        except Mismatch as mismatch:
            failure = failure or str(mismatch)
        else:
            return record | ({"precision": precision} if checkpoint.kind == LANGUAGE_MODEL else {})
        if not json.loads((work / "checks.json").read_bytes())[0].get("builder"):
            break
        converter.status(f"trying another exporter, because {failure}")
        for file in model.onnx.parent.glob("model.onnx*"):
            file.unlink()
    raise P2pfleetError(
        f"{repository.spec} is not used, because its conversion fails the check: {failure}.",
        "Choose another model, and report this one.",
    )


def run_exporter(
    checkpoint: Checkpoint, converter: Converter, python: Path, work: Path, **settings: object
) -> None:
    """Fetch the model into ``work/source``, and export it into ``work/target``.

    The probes and ``settings`` go into ``work/probes.json``. Raises :class:`P2pfleetError`.
    """
    from p2pfleet.jobs.convert.proof import write_probes, write_sounds

    repository, probes = checkpoint.repository, work / "probes.json"
    source, target, log = work / "source", work / "target", cache_folder() / "conversion.log"
    size = checkpoint_bytes(repository, checkpoint.weights())
    stage_settings(checkpoint, work)
    stage_weights(checkpoint, converter, work)
    script = DECODER_EXPORTER if checkpoint.kind == LANGUAGE_MODEL else EXPORTER
    if checkpoint.kind.startswith(("sound", "speech")):
        script, settings["sounds"] = SOUND_EXPORTER, write_sounds(work)
    write_probes(probes, memory=usable_memory().total, **settings)
    variables = {name: os.environ[name] for name in _INHERITED if name in os.environ}
    variables |= _OFFLINE | dict.fromkeys(("HOME", "USERPROFILE", "TMPDIR", "TEMP"), str(work))
    command = [python, "-I", "-Xutf8", script, checkpoint.kind, source, target, probes]
    limit_s = EXPORT_S + EXPORT_S_PER_GB * size / 1e9
    step, steps = f"converting {repository.spec} to ONNX", work / "step"
    steps.write_text("")

    def status(_: str) -> None:
        nonlocal step
        step = steps.read_text("utf-8") or step  # empty while it is being written
        converter.status(step)

    runner = dataclasses.replace(converter, status=status)
    if failure := runner.run(list(map(str, command)), step, log, variables, limit_s):
        raise P2pfleetError(
            f"{repository.spec} cannot be converted: {failure}.",
            f"Choose another model, or name an ONNX export of this one. The details are in {log}",
        )
