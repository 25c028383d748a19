"""The command ``transcribe``."""

import click

from p2pfleet.cli.tasks.command import column_option, task_command

transcribe = task_command(
    "transcribe",
    "transcripts.csv",
    """Write down the speech in INPUTS.

    MODEL is a Whisper model. INPUTS are sound files, videos, folders, or a table of paths. The
    output has a row for each segment.

    \b
    p2pfleet transcribe hf:openai/whisper-small interviews/ --subtitles srt --local
    """,
    column_option,
    click.option("--language", metavar="CODE", help="The spoken language (default: detect it)."),
    click.option("--translate", is_flag=True, help="Write English."),
    click.option(
        "--subtitles", type=click.Choice(("srt", "vtt")),
        help="Also write a file for each recording.",
    ),
    click.option("--vad/--no-vad", default=True, help="Send only speech (default), or all sound."),
)  # fmt: skip
