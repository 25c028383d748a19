"""Lay out the consent screen for a terminal of 80 columns, and ask its question."""

import textwrap
import unicodedata
from collections.abc import Iterable
from typing import Final

import click

from p2pfleet.cli.output import Output
from p2pfleet.node.logs import clean

COLUMNS: Final = 79


def row(label: str, text: str, most: int | None = None, indent: int = 10) -> list[str]:
    """Wrap ``text`` beside ``label``. Text beyond ``most`` lines is replaced with dots."""
    wide = "".join(
        char + ("\0" if unicodedata.east_asian_width(char) in "WF" else "")
        for char in clean(" ".join(text.split()) if most else text)
    )
    width = COLUMNS - indent
    parts = textwrap.wrap(wide, width, break_long_words=bool(most), break_on_hyphens=False)
    if most and len(parts) > most:
        parts[most - 1 :] = [parts[most - 1][: width - 4] + " ..."]
    return [
        f"{'' if number else label:<{indent}}{part}".replace("\0", "")
        for number, part in enumerate(parts)
    ]


def confirm(output: Output, question: str, details: Iterable[str]) -> bool:
    """Ask until the answer is yes or no, which is the default. ``d`` shows the ``details``."""
    prompt = f"{question} [y/N, or d for all details]"
    while True:
        answer = click.prompt(prompt, default="n", show_default=False, err=True).strip().lower()
        if answer in ("y", "yes", "n", "no"):
            return answer.startswith("y")
        for line in details if answer in ("d", "details", "?") else ():
            output.note(line)
