"""Make the commands that p2pfleet suggests run as printed.

Lower layers suggest commands such as ``p2pfleet job list`` without knowing how the user named the
data folder. :class:`p2pfleet.cli.output.Output` completes them with :func:`with_place`.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.data_dir import DataDir, folder_option
from p2pfleet.system.console import quote

FOLDER_COMMANDS = (
    "agreement accept", "agreement withdraw", "agreement", "config check", "doctor", "energy",
    "job cancel", "job list", "job remove", "job report", "job results", "job retry", "job show",
    "job watch", "machines remove", "pause", "peers", "privacy", "resume", "run", "status",
    "unit run", "work reset", "work",
)  # fmt: skip
"""Commands that are suggested for this machine's data folder, subcommands before their group."""

# A suggestion is quoted or follows a colon or "See". Its arguments end with the quote or the line,
# or where the next suggestion starts.
_HINT = re.compile(
    rf"(?:(?<=['`(])|(?<=: )|(?<=[Ss]ee ))p2pfleet (?:{'|'.join(FOLDER_COMMANDS)})\b"
    r"(?=(?P<rest>(?:(?!p2pfleet ).)*))"
)
_FOR_ELSEWHERE = re.compile(r" --help| allow\b|['`] on ")


def command(place: DataDir | None, *words: str | Path) -> str:
    """Return a shell command line for ``words``, with the options that select ``place``."""
    texts = [
        f"./{word}" if isinstance(word, Path) and str(word).startswith("-") else str(word)
        for word in words
    ]
    return " ".join(map(quote, ["p2pfleet", *texts])) + "".join(_options(place).values())


def with_place(text: str, place: DataDir | None) -> str:
    """Add the options that select ``place`` to each command in ``text`` that lacks them."""

    def complete(hint: re.Match[str]) -> str:
        if _FOR_ELSEWHERE.match(hint["rest"]):
            return hint[0]
        missing = [text for name, text in _options(place).items() if name not in hint["rest"]]
        return hint[0] + "".join(missing)

    return _HINT.sub(complete, text)


def without_folder_commands(advice: str) -> str:
    """Drop the sentences that suggest a command for a data folder, which is about to be deleted."""
    sentences = re.split(r"(?<=\.)\s+", advice)
    return " ".join(sentence for sentence in sentences if not _HINT.search(sentence))


def _options(place: DataDir | None) -> dict[str, str]:
    if place is None:
        return {}
    try:
        folder = place.folder
    except P2pfleetError:  # the network file is unreadable, and the command says so
        return {}
    options = {"--data-dir": folder_option(folder)}
    if place.network is not None and not os.path.exists(folder / NETWORK_FILE):
        options["--network"] = f" --network {quote(place.network.absolute())}"
    return options
