"""Train a digit classifier with gradients computed by volunteers.

python train.py                              four local volunteers; one returns wrong results
python train.py --network NETWORK.toml       the volunteers of a real network
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import click
import numpy as np

sys.path.append(str(Path(__file__).resolve().parents[1]))

from curve import curve
from learning import HERE, PLAN, digits, first_parameters, share_read
from shared import FAILED, OK, Options, common_options, note, run

from p2pfleet import Fitted, Round, fit_here

ROUNDS = 60
READS_AT_LEAST = 0.92
"""Required accuracy on the held-out images after all rounds."""
SAME = 1e-3
"""Allowed difference from the parameters of a local run. Other processors round differently, and
the differences accumulate over rounds."""


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--rounds", default=ROUNDS, show_default=True, type=click.IntRange(1, 10_000),
    help="Total number of optimizer steps.",
)  # fmt: skip
@common_options("train-digits")
def train(rounds: int, options: Options) -> int:
    """Train a digit classifier and report its accuracy.

    A second run with the same --output resumes from the last round. Exits 0 only if the parameters
    match those of a local run and, after 60 rounds or more, the accuracy is at least 92%.
    """
    learned, held_out = digits()
    begin = first_parameters()
    seconds: list[float] = []

    def on_round(one: Round) -> None:
        seconds.append(one.seconds)
        note(f"round {one.number} of {rounds}: loss {one.loss:.3f}, {one.seconds:.1f} s")

    options.make_folder(empty=False)
    checkpoint = options.folder / "parameters.safetensors"
    # Local volunteers share a processor, so their outputs can be compared exactly. That avoids the
    # wait for a tolerance check whenever a unit has two different results.
    with options.client(liars=1, exact=True) as client:
        fitted = client.fit(
            HERE / "train-step.onnx", begin, learned, rounds=rounds, checkpoint=checkpoint,
            on_round=on_round, name="train-digits", purpose="learns to read digits",
            subject="machine-learning", licence="CC-BY-4.0", **PLAN,
        )  # fmt: skip
    note("repeating the training in this process")
    alone = fit_here(HERE / "train-step.onnx", begin, learned, rounds=len(fitted.losses), **PLAN)
    document, lines = _judged(fitted, alone, share_read(fitted.parameters, held_out), seconds)
    picture = options.folder / "loss.svg"
    picture.write_text(curve(fitted.losses, "Learning to read digits", lines[0]), encoding="utf-8")
    document["folder"] = str(options.folder)
    options.show(document, [*lines, "", f"parameters in {checkpoint}, the loss in {picture}"])
    return OK if document["ok"] else FAILED


def _judged(
    fitted: Fitted, alone: Fitted, read: float, seconds: list[float]
) -> tuple[dict[str, Any], list[str]]:
    """Return the outcome as a JSON document and as lines of text."""
    apart = max(
        float(np.abs(value - alone.parameters[name]).max())
        for name, value in fitted.parameters.items()
    )
    same = apart == 0 and fitted.losses == alone.losses
    enough = read >= READS_AT_LEAST or len(fitted.losses) < ROUNDS
    median = float(np.median(seconds)) if seconds else 0.0
    document = {
        "ok": apart <= SAME and enough, "rounds": len(fitted.losses), "losses": fitted.losses,
        "read": read, "same_to_the_bit": same, "apart": apart, "seconds_a_round": round(median, 2),
    }  # fmt: skip
    beside = "bit-identical parameters" if same else f"parameters differ by {apart:.2g} at most"
    return document, [
        f"{read:.1%} accuracy on 297 held-out digits after {len(fitted.losses)} rounds",
        f"compared with a local run: {beside}",
        f"a round took {median:.1f} s (median)" if seconds else "the checkpoint had all rounds",
    ]


if __name__ == "__main__":
    run(train)
