"""Read the texts of a project from its owner, and lay them out for a terminal."""

import re
import textwrap
from pathlib import Path

import click

from p2pfleet.cli.output import Output
from p2pfleet.core.errors import usage_error
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.labels import LINES
from p2pfleet.core.wire.messages import ABOUT_MAX
from p2pfleet.encoding.text import encoding_of
from p2pfleet.node.project.description.document import Project, key_change_text

_FILE_BYTES_MAX = 16 * ABOUT_MAX
_LINES_SHOWN = 60
_BIDI = re.compile("[\u202a-\u202e\u2066-\u2069\ufeff]")


def one_line(option: str, text: str, most: int, empty: bool = False) -> str:
    """Return the value of ``option`` as one line. Raises :class:`P2pfleetError`."""
    line = " ".join(_BIDI.sub("", text).split())
    if not (line or empty) or len(line) > most:
        raise usage_error(
            f"{option} has {len(line):,} characters; it needs {int(not empty)} to {most}.",
            "Shorten it." if line else "Give a text.",
        )
    if not re.match(LINES, line) or re.search("[\ud800-\udfff]", line):
        raise usage_error(
            f"{option} contains a control character or is not UTF-8: {line!r}.", "Type it again."
        )
    return line


def read_about(output: Output, file: Path) -> str:
    """Read a project's purpose from a text file as editors save it; ``-`` is standard input.

    Raises:
        P2pfleetError: The file is unreadable, empty, too long or not plain text.
    """
    try:
        with click.open_file(str(file), "rb") as stream:
            data: bytes = stream.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise usage_error(
            f"{str(file)[:120]!r} cannot be read: {error.strerror or error}.",
            "--about takes a text file that tells volunteers what the project is for.",
        ) from error
    encoding = encoding_of(data)
    text = data.decode(encoding, "replace") if encoding else "\0"
    lines = _BIDI.sub("", text).rstrip("\x1a").expandtabs(4).splitlines()
    text = re.sub(r"\n{3,}", "\n\n", "\n".join(line.rstrip() for line in lines)).strip()
    if not re.match(LINES, text) or text.startswith(("{\\rtf", "%PDF-")):
        raise usage_error(f"{file} is not plain text.", "Save it as plain text (UTF-8).")
    if len(data) > _FILE_BYTES_MAX or len(text) > ABOUT_MAX:
        size = f"{len(text):,}" if len(data) <= _FILE_BYTES_MAX else "too many"
        raise usage_error(
            f"{file} has {size} characters; the limit is {ABOUT_MAX:,}.",
            "Shorten it, and name a web page for the rest.",
        )
    if not text:
        raise usage_error(f"{file} is empty.", "Tell volunteers in it what the project is for.")
    if encoding and not encoding.startswith("utf"):
        sample = next((word for word in text.split() if not word.isascii()), "")
        output.note(
            f"{file} is not UTF-8, and was read as {encoding}. If {sample[:40]!r} is wrong, save "
            "it as UTF-8 and give it to 'p2pfleet project update --about'."
        )
    return text


def recovery_advice(file: Path) -> str:
    """Tell the owner what to do with the recovery key in ``file``."""
    return (
        f"Move the recovery key {file} to a USB stick or a password manager, and keep no copy on "
        "this machine or in its backups. Such a copy protects nothing: whoever steals it with "
        "the project's key owns the project for good. It cannot be made again."
    )


def card(project: Project) -> list[str]:
    """Return the lines that tell who asks for what. The owner's own text is indented."""
    about = project.description
    purpose = [
        part
        for line in about.purpose.split("\n")
        for part in textwrap.wrap(" ".join(line.split()), 84) or [""]
    ]
    if len(purpose) > _LINES_SHOWN:
        purpose[_LINES_SHOWN:] = ["(the rest is on the project's page)"]
    asks = [
        f"models of up to {about.download_mb:,} MiB, plus inputs" if about.download_mb else "",
        f"up to {about.memory_mb:,} MiB of memory per unit" if about.memory_mb else "",
    ]
    rows = {
        "Project": [about.name],
        "Purpose": purpose,
        "Contact": [about.contact or "none given"],
        "Asks for": ["; ".join(filter(None, asks)) or "not stated"],
        "Requires": [project.required.text] if project.required else [],
        "Jobs from": [
            peer_text(one) + (" (the owner)" if one == about.owner else "")
            for one in about.publishers
        ],
        "Page": [about.page],
        "Fingerprint": [project.fingerprint],
        "Key": list(filter(None, [key_change_text(project.view())])),
    }
    return [
        f"{'' if row else label:<14}{line}".rstrip()
        for label, lines in rows.items()
        for row, line in enumerate(lines)
    ]
