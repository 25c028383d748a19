"""The command ``convert``, and the conversion that the other commands start by themselves."""

from __future__ import annotations

import json
import shutil
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pfleet.cli.options import with_output
from p2pfleet.cli.output import Output, can_ask, exit_codes
from p2pfleet.core.errors import usage_error
from p2pfleet.core.model.amounts import duration
from p2pfleet.durable_file import os_errors_explained

if TYPE_CHECKING:
    from p2pfleet.convert import Converter
    from p2pfleet.convert.footprint import Footprint

REPEAT_S = 20

yes_option = click.option(
    "--yes",
    is_flag=True,
    help="Install the converter, or PyTorch for --gpu, without asking.",
)
precision_option = click.option(
    "--precision",
    type=click.Choice(["float32", "int8", "int4"]),
    help="Store a language model's weights in fewer bits, and report the loss.",
)


def converter(
    output: Output,
    yes: bool,
    announce: Callable[[Footprint], None] = lambda model: None,
    warn: Callable[[str], None] | None = None,
) -> Converter:
    """Return a converter that asks on the terminal, unless ``yes``, and prints its steps."""
    from p2pfleet.convert import Converter

    current, since, due = "", 0.0, 0.0

    def agrees(question: str) -> bool:
        if yes:
            output.note(question)
        return yes or (can_ask(output) and click.confirm(f"{question} Install it?", err=True))

    def status(step: str) -> None:
        nonlocal current, since, due
        now = time.monotonic()
        if step != current:
            current, since, due = step, now, now + REPEAT_S
            output.note(step)
        elif now >= due:
            due = now + REPEAT_S
            output.note(f"{step} ({duration(now - since)})")

    def note(text: str) -> None:
        output.note(f"note: {text}")

    return Converter(
        agrees,
        status,
        show_download=True,
        agreed=yes,
        note=note,
        record=output.fields.__setitem__,
        announce=announce,
        warn=warn or (lambda text: output.note(f"warning: {text}")),
    )


@click.command(epilog=exit_codes())
@click.argument("model", metavar="MODEL")
@click.argument("folder", type=click.Path(path_type=Path))
@precision_option
@click.option("--pictures", is_flag=True, help="Add a language model's encoder of pictures.")
@yes_option
@with_output
def convert(
    output: Output, model: str, folder: Path, precision: str | None, pictures: bool, yes: bool
) -> None:
    """Convert MODEL to ONNX, and check it against its own library.

    MODEL is hf:ORG/NAME, the address of its page on the hub, or a folder with model.safetensors.
    FOLDER must be new or empty, and can then be named as the model of any command. The tasks
    and submit convert by themselves; use this to prepare a model for another machine.

    \b
    p2pfleet convert hf:sentence-transformers/all-mpnet-base-v2 mpnet
    """
    from p2pfleet.convert import conversion
    from p2pfleet.models import open_repository
    from p2pfleet.tasks.medium import PICTURE_ENCODER

    folder = folder.expanduser()
    with os_errors_explained(folder):
        if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
            raise usage_error(f"{folder} exists and is not an empty folder.", "Name a new folder.")
    tower = (lambda: PICTURE_ENCODER) if pictures else None
    if precision in (None, "float32") or pictures:
        repository = open_repository(model, progress=True)
        found = conversion.convert(repository, (), converter(output, yes), precision, tower)
        cached = found.onnx.parent
    else:
        cached = conversion.find_model(model, None, converter(output, yes), precision).onnx.parent
    with os_errors_explained(folder):
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(".part", ".", folder) as part:
            shutil.copytree(cached, part, dirs_exist_ok=True)
            # The model comes last: without its settings it would give other results.
            for file in sorted(Path(part).iterdir(), key=lambda one: one.name == "model.onnx"):
                file.replace(folder / file.name)
    record = json.loads((cached / conversion.RECORD).read_bytes())
    size = sum(record["files"].values()) / 1e6
    line = f"wrote {folder} ({record['kind']}, {size:,.0f} MB)"
    if probes := len(record["distances"]):
        line += f"; it agrees with its own library on {probes} probes"
    output.result({"folder": str(folder.absolute()), **record}, [line])
