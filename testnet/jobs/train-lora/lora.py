"""Train a LoRA adapter that classifies texts, with gradients computed by volunteers.

python lora.py                                          sentences from Python's own library
python lora.py labelled.csv --column text --label topic
"""

from __future__ import annotations

import ast
import csv
import sys
import sysconfig
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import numpy as np
import peft
import torch
import transformers

sys.path.append(str(Path(__file__).resolve().parents[1]))

from shared import OK, USAGE, Options, common_options, note, run

from p2pfleet import Adam, P2pfleetError, Round, export

MODEL = "hf:sentence-transformers/all-MiniLM-L6-v2"
PACKAGES = ("asyncio", "email", "importlib", "logging")
RANK, RATE = 8, 0.003
UNITS_A_ROUND = 4
HELD_OUT = 5
"""One row in so many is not trained on."""

Row = tuple[str, str]
POSITIVE = click.IntRange(1)


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("table", required=False, type=click.Path(True, dir_okay=False, path_type=Path))
@click.option("--column", default="text", show_default=True, help="The column of the texts.")
@click.option("--label", default="label", show_default=True, help="The column of the labels.")
@click.option("--model", default=MODEL, show_default=True, help="The base model, or its folder.")
@click.option("--rounds", default=24, show_default=True, type=POSITIVE, help="Optimizer steps.")
@click.option("--batch", default=64, show_default=True, type=POSITIVE, help="Rows in a round.")
@click.option("--tokens", default=32, show_default=True, type=POSITIVE, help="Tokens in a row.")
@common_options("train-lora")
def train(
    *, table: Path | None, column: str, label: str, model: str, rounds: int, batch: int,
    tokens: int, options: Options,
) -> int:  # fmt: skip
    """Train an adapter on the CSV file TABLE, and save it for 'p2pfleet classify'.

    A second run with the same --output resumes from the last round.
    """
    rows = _read(table, column, label) if table else _docstrings()
    rows = [rows[place] for place in np.random.default_rng(0).permutation(len(rows))]
    held_out, learned = rows[: len(rows) // HELD_OUT], rows[len(rows) // HELD_OUT :]
    names = sorted({name for _, name in learned})
    if len(names) < 2 or not held_out:
        raise P2pfleetError(
            f"the table has {len(rows)} labelled rows, and {len(names)} labels to learn.",
            f"Give at least {HELD_OUT} rows and two labels.",
            USAGE,
        )
    options.make_folder(empty=False)
    module, tokenizer = _load(model, names)
    texts = [text for text, _ in learned]
    if cut := sum(len(ids) > tokens for ids in tokenizer(texts)["input_ids"]):
        note(f"{cut} of {len(texts)} texts are cut to {tokens} tokens; see --tokens")
    inputs = tokenizer(
        texts, padding="max_length", truncation=True, max_length=tokens,
        return_token_type_ids=False, return_tensors="np",
    )  # fmt: skip
    target = np.array([names.index(name) for _, name in learned])
    # Class weights let a rare label count as much as a common one.
    weights = torch.tensor(len(target) / len(names) / np.bincount(target), dtype=torch.float32)

    note("exporting the train step")
    step = export.train_step(
        module,
        lambda output, labels: torch.nn.functional.cross_entropy(output.logits, labels, weights),
        ({name: one[:4] for name, one in inputs.items()}, target[:4]),
    )

    def on_round(one: Round) -> None:
        note(f"round {one.number} of {rounds}: loss {one.loss:.3f}, {one.seconds:.1f} s")

    with options.client() as client:
        fitted = client.fit(
            step, None, {**inputs, "target": target}, rounds=rounds, optimizer=Adam(RATE),
            units=min(len(target), UNITS_A_ROUND * max(1, round(len(target) / batch))),
            units_a_round=UNITS_A_ROUND, checkpoint=options.folder / "checkpoint.safetensors",
            on_round=on_round, name="train-lora",
        )  # fmt: skip

    trained = {name: torch.from_numpy(one.copy()) for name, one in fitted.parameters.items()}
    module.load_state_dict(trained, strict=False)
    adapter, report = options.folder / "adapter", options.folder / "held-out.csv"
    module.save_pretrained(adapter, save_embedding_layers=False)
    module.config.save_pretrained(adapter)  # peft does not save the names of the labels
    accuracy = _evaluate(module, tokenizer, held_out, report)
    options.show(
        {"accuracy": accuracy, "losses": fitted.losses, "adapter": str(adapter)},
        [
            f"{accuracy:.1%} accuracy on {len(held_out)} held-out rows after "
            f"{len(fitted.losses)} rounds",
            f"use it with: p2pfleet classify {adapter} {report} --column text --local",
        ],
    )
    return OK


def _read(table: Path, column: str, label: str) -> list[Row]:
    """Return the rows that have a text and a label."""
    try:
        with table.open(encoding="utf-8-sig", newline="") as file:
            reader = csv.DictReader(file)
            columns, rows = reader.fieldnames or (), list(reader)
    except (UnicodeDecodeError, csv.Error) as error:
        message = f"{table} cannot be read: {error}."
        raise P2pfleetError(message, "Save it as CSV in UTF-8.", USAGE) from None
    for name in (column, label):
        if name not in columns:
            message = f"{table} has no column {name!r}; it has {', '.join(columns) or 'none'}."
            raise P2pfleetError(message, "Name the columns with --column and --label.", USAGE)
    return [(row[column], row[label]) for row in rows if row[column] and row[label]]


def _docstrings() -> list[Row]:
    """Return the first line of each function's docstring in ``PACKAGES``, with its package."""
    found = {}
    for package in PACKAGES:
        for file in sorted(Path(sysconfig.get_path("stdlib"), package).rglob("*.py")):
            for node in ast.walk(ast.parse(file.read_bytes())):
                is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
                if is_function and (text := ast.get_docstring(node)):
                    found[text.splitlines()[0]] = package
    return list(found.items())


def _load(model: str, names: Sequence[str]) -> tuple[Any, Any]:
    """Return the base model with a new head and an adapter, and its tokenizer."""
    base = str(Path(model).resolve()) if Path(model).is_dir() else model.removeprefix("hf:")
    torch.manual_seed(0)
    transformers.logging.set_verbosity_error()
    try:
        module, loaded = transformers.AutoModelForSequenceClassification.from_pretrained(
            base, id2label=dict(enumerate(names)), dtype=torch.float32,
            label2id={name: number for number, name in enumerate(names)},
            problem_type="single_label_classification", ignore_mismatched_sizes=True,
            output_loading_info=True, use_kernels=False,
        )  # fmt: skip
        tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    except (OSError, ValueError) as error:
        raise P2pfleetError(f"{model} cannot be loaded: {error}", "Check --model.") from error
    # Layers that the base lacks start at random, so they must be trained and saved too.
    new = sorted({key.rpartition(".")[0] for key in loaded["missing_keys"]})
    config = peft.LoraConfig(task_type="SEQ_CLS", r=RANK, lora_alpha=2 * RANK, modules_to_save=new)
    return peft.get_peft_model(module, config).eval(), tokenizer


def _evaluate(module: Any, tokenizer: Any, rows: Sequence[Row], report: Path) -> float:
    """Write torch's answer for each row, and return the share that is right."""
    right, longest = 0, min(tokenizer.model_max_length, module.config.max_position_embeddings)
    with report.open("w", encoding="utf-8", newline="") as file, torch.no_grad():
        writer = csv.writer(file)
        writer.writerow(["text", "truth", "torch_label", "torch_score"])
        for text, truth in rows:
            inputs = tokenizer(text, truncation=True, max_length=longest, return_tensors="pt")
            score, number = module(**inputs).logits[0].softmax(0).max(0)
            found = module.config.id2label[int(number)]
            writer.writerow([text, truth, found, float(score)])
            right += found == truth
    return right / len(rows)


if __name__ == "__main__":
    run(train)
