"""Make the commands that p2pfleet suggests select the data folder that the user named."""

import os
import re
from pathlib import Path

from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.core.errors import Advice, P2pfleetError
from p2pfleet.node.data_dir import DataDir, folder_option
from p2pfleet.system.console import quote

_WITHOUT_NETWORK = re.compile(r"(join|leave|network|profile|project|telemetry setup|verify)\b")


def takes_network(line: str) -> bool:
    """Whether the command in ``line``, which takes ``--data-dir``, also takes ``--network``."""
    return not _WITHOUT_NETWORK.match(line)


def command(place: DataDir | None, *words: str | Path) -> str:
    """Return a shell command line for ``words``, with the options that select ``place``."""
    texts = [
        f"./{word}" if isinstance(word, Path) and str(word).startswith("-") else str(word)
        for word in words
    ]
    return " ".join(map(quote, ["p2pfleet", *texts])) + _options(place, " ".join(texts[:2]))


def rendered(advice: str | Advice, place: DataDir | None) -> str:
    """Return ``advice`` as text whose commands select ``place``."""
    return advice if isinstance(advice, str) else advice.render(lambda one: _options(place, one))


def without_commands(advice: Advice) -> str:
    """Drop the sentences that suggest a command for a data folder, which is about to be deleted."""
    sentences = re.split(r"(?<=\.)\s+", "\0".join(advice.parts[::2]))
    return " ".join(sentence for sentence in sentences if "\0" not in sentence)


def _options(place: DataDir | None, line: str) -> str:
    if place is None:
        return ""
    try:
        folder = place.folder
    except P2pfleetError:  # the network file is unreadable, and the command says so
        return ""
    words = line.split()
    options = {"--data-dir": folder_option(folder)}
    is_new = not os.path.exists(folder / NETWORK_FILE)
    if place.network is not None and is_new and takes_network(line):
        options["--network"] = f" --network {quote(place.network.absolute())}"
    return "".join(text for name, text in options.items() if name not in words)
