"""The command ``classify``."""

import click

from p2pfleet.cli.tasks.command import column_option, max_tokens_option, task_command

classify = task_command(
    "classify",
    "labels.csv",
    """Label each picture or text in INPUTS.

    MODEL is hf:ORG/NAME, a model folder, or an ONNX file with its config.json. INPUTS are pictures,
    folders, a table (CSV, TSV, JSONL, parquet), or a text file with one text per line. The output
    has a row for each picture or text, with its file name or columns, its labels and their scores.

    \b
    p2pfleet classify ./resnet50/ photos/ --top 3 --output labels.csv --local
    """,
    click.option(
        "--top", metavar="N", type=click.IntRange(1), default=1, show_default=True,
        help="Number of labels for each row.",
    ),
    column_option,
    max_tokens_option,
)  # fmt: skip
