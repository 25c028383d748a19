"""Run an exporter in the converter's environment, and check what it writes."""

from __future__ import annotations

import dataclasses
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfleet.convert.architectures import SEQ2SEQ
from p2pfleet.convert.environment import Converter, script_variables
from p2pfleet.convert.footprint import checkpoint_bytes
from p2pfleet.convert.staging import stage_settings, stage_weights
from p2pfleet.core.errors import WHERE_TO_REPORT, P2pfleetError, option
from p2pfleet.models import ModelSource
from p2pfleet.system import usable_memory
from p2pfleet.system.files import cache_folder

if TYPE_CHECKING:
    from p2pfleet.convert.checkpoint import Checkpoint

ROUNDING = 2
"""Raise this when rounding improves. Earlier conversions stay in use, so that their jobs resume."""
LANGUAGE_MODEL = "language model"
EXPORTER = Path(__file__).with_name("exporter.py")
DECODER_EXPORTER = EXPORTER.with_name("decoder_exporter.py")
SEQ2SEQ_EXPORTER = EXPORTER.parent / "language" / "seq2seq_exporter.py"
SOUND_EXPORTER = EXPORTER.with_name("sound_exporter.py")
EXPORT_S, EXPORT_S_PER_GB = 1200, 600
"""The time limit. A chat template is a stranger's program, and may never end."""


def export_checked(
    checkpoint: Checkpoint, precision: str, converter: Converter, python: Path, work: Path
) -> dict[str, object]:
    """Export the model into ``work/target`` and check it. Return what is recorded about it.

    A language model's weights are fetched only after a small copy of it has passed its own check,
    which also chooses the exporter.
    """
    from p2pfleet.convert.proof import Mismatch, loss_of, prove
    from p2pfleet.convert.unrounded import left_in_float32

    repository, probes, traced = checkpoint.repository, work / "probes.json", work / "traced"
    model, failure = ModelSource(work / "target" / "model.onnx", repository.name), ""
    generates = checkpoint.kind == LANGUAGE_MODEL

    def checked(trial: bool) -> dict[str, float]:
        shutil.rmtree(work / "miniature", ignore_errors=True)
        settings = {"precision": precision, "builder": not traced.exists(), "trial": trial}
        run_exporter(checkpoint, converter, python, work, sees=checkpoint.sees, **settings)
        return prove(model, probes, status=converter.status)

    def attempt() -> dict[str, object]:
        if not generates:
            return {"distances": checked(trial=False)}
        small, was_traced = checked(trial=True), traced.exists()
        distances = checked(trial=False)
        if traced.exists() != was_traced:  # only the small copy could be built
            small = checked(trial=True)
        record: dict[str, object] = {"distances": distances | small, "precision": precision}
        if precision != "float32":
            if left := left_in_float32(model.onnx):
                raise Mismatch(left)
            converter.status("measuring the loss")
            record |= {"rounding": ROUNDING, "loss": loss_of(model, probes)}
        return record

    while True:
        try:
            return attempt()
        except Mismatch as mismatch:
            failure = str(mismatch)
        except P2pfleetError as error:
            if not failure:
                raise
            converter.note(f"the other exporter fails too: {error.message}")
        if not generates or traced.exists():
            raise P2pfleetError(
                f"{repository.spec} is not used, because its conversion fails the check: "
                f"{failure}.",
                f"Choose another model, and report this one. {checkpoint.example()} "
                f"{WHERE_TO_REPORT}",
            )
        converter.status(f"trying another exporter, because {failure}")
        traced.touch()
        for file in model.onnx.parent.glob("model.onnx*"):
            file.unlink()


def run_exporter(
    checkpoint: Checkpoint, converter: Converter, python: Path, work: Path, **settings: object
) -> None:
    """Fetch the model into ``work/source``, and export it into ``work/target``.

    The probes and ``settings`` go into ``work/probes.json``. Raises :class:`P2pfleetError`.
    """
    from p2pfleet.convert.proof import write_probes, write_sounds

    repository, probes = checkpoint.repository, work / "probes.json"
    source, target, log = work / "source", work / "target", cache_folder() / "conversion.log"
    size = checkpoint_bytes(repository, checkpoint.weights())
    stage_settings(checkpoint, work)
    if not settings.get("trial"):
        stage_weights(checkpoint, converter, work)
    scripts = {LANGUAGE_MODEL: DECODER_EXPORTER, SEQ2SEQ: SEQ2SEQ_EXPORTER}
    script = scripts.get(checkpoint.kind, EXPORTER)
    if checkpoint.kind.startswith(("sound", "speech")):
        script, settings["sounds"] = SOUND_EXPORTER, write_sounds(work)
    write_probes(probes, memory=usable_memory().total, **settings)
    command = [python, "-I", "-Xutf8", script, checkpoint.kind, source, target, probes]
    limit_s = EXPORT_S + EXPORT_S_PER_GB * size / 1e9
    step, steps = f"converting {repository.spec} to ONNX", work / "step"
    steps.write_text("")

    def status(_: str) -> None:
        nonlocal step
        step = steps.read_text("utf-8") or step  # empty while it is being written
        converter.status(step)

    runner = dataclasses.replace(converter, status=status)
    if failure := runner.run(list(map(str, command)), step, log, script_variables(work), limit_s):
        remedy = (
            f"Leave {option('precision')} out, or choose" if "be rounded" in failure else "Choose"
        )
        raise P2pfleetError(
            f"{repository.spec} cannot be converted: {failure}.",
            f"{remedy} another model. {checkpoint.example()} The details are in {log}",
        )
