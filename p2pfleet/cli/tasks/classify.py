"""The command ``classify``."""

import click

from p2pfleet.cli.tasks.command import (
    column_option,
    fast_decode_option,
    max_tokens_option,
    pixel_range_option,
    sound_options,
    task_command,
)

classify = task_command(
    "classify",
    "labels.csv",
    """Label each picture, text or sound in INPUTS.

    MODEL is hf:ORG/NAME, a model folder, or an ONNX file with its config.json. INPUTS are pictures,
    recordings, folders, a table (CSV, TSV, JSONL, parquet), or a text file with one text per line.
    The output has a row for each picture, text or detection, with its labels and their scores.

    \b
    p2pfleet classify hf:microsoft/resnet-50 photos/ --top 3 --output labels.csv --local
    p2pfleet classify hf:facebook/bart-large-mnli posts.csv --labels sport,politics --local
    """,
    click.option(
        "--top", metavar="N", type=click.IntRange(1),
        help="Number of labels for each row (default: 1, or all that reach --min-score).",
    ),
    column_option,
    max_tokens_option,
    click.option(
        "--labels", metavar="A,B,...",
        help="Choose among your own labels, with an entailment (NLI) model. For sound: a file with "
        "the model's labels.",
    ),
    click.option(
        "--template", metavar="TEXT",
        help="The hypothesis for each of --labels (default: 'This example is {}.').",
    ),
    click.option(
        "--multi-label", is_flag=True, help="Score each of --labels independently of the others."
    ),
    click.option(
        "--pair", metavar="NAME", help="The column of second texts, for a model that takes pairs."
    ),
    click.option(
        "--chunk", is_flag=True,
        help="Give a row for each chunk of a long text, with its offsets, instead of truncating.",
    ),
    pixel_range_option,
    fast_decode_option,
    *sound_options,
    click.option("--min-score", metavar="X", type=float, help="For sound: omit lower scores."),
)  # fmt: skip
