"""The command ``embed``."""

import click

from p2pfleet.cli.tasks.command import (
    column_option,
    fast_decode_option,
    max_tokens_option,
    pixel_range_option,
    sound_options,
    task_command,
)

embed = task_command(
    "embed",
    "embeddings.parquet",
    """Compute a vector for each text, picture or sound in INPUTS.

    MODEL is hf:ORG/NAME, a model folder, or an ONNX file with its tokenizer.json. INPUTS are a
    table (CSV, TSV, JSONL, parquet), a text file with one text per line, or folders of texts,
    pictures or sound. The output has the input's rows and columns, and the column 'embedding'.

    \b
    p2pfleet embed hf:sentence-transformers/all-MiniLM-L6-v2 papers.csv --column abstract --local
    """,
    column_option,
    max_tokens_option,
    click.option(
        "--normalize/--no-normalize", default=None,
        help="Scale vectors to unit length (default: as the model's configuration says).",
    ),
    click.option(
        "--pooling", type=click.Choice(("mean", "cls", "max", "last")),
        help="How token vectors become one vector (default: as the model's configuration says).",
    ),
    click.option("--prefix", metavar="TEXT", default="", help="Put TEXT before every text."),
    click.option("--prompt-name", metavar="NAME", help="Apply the model's prompt NAME."),
    click.option(
        "--chunk", is_flag=True,
        help="Give a row for each chunk of a long text, with its offsets, instead of truncating.",
    ),
    pixel_range_option,
    fast_decode_option,
    *sound_options,
)  # fmt: skip
