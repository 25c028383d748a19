"""The ``--source`` option: where a project's page sends visitors for the program."""

from __future__ import annotations

from pathlib import Path

import click

from p2pfleet.cli.output import Output
from p2pfleet.node.data_dir import folder_option
from p2pfleet.node.project.description.source import (
    PAGE_ITSELF,
    named_source,
    parse_source,
    source_of,
)

source_option = click.option(
    "--source", metavar="URL",
    help="Where the page's command gets p2pfleet: a git repository, or a .zip or .tar.gz file, "
    f"which may end in #sha256=HASH. With '{PAGE_ITSELF}', the page carries it. Default, or '': "
    "where this copy came from if that is a public host, else the page.",
)  # fmt: skip


def given_source(text: str | None) -> str | None:
    """Check the value of ``--source``. Raises :class:`P2pfleetError`."""
    return text if text in (None, "", PAGE_ITSELF) else str(parse_source(text or ""))


def keep_source(output: Output, folder: Path, given: str | None) -> None:
    """Save ``--source`` if it was given, and say where visitors get the program."""
    if given is not None:
        named_source(folder).save(given)
    change = f"p2pfleet project update{folder_option(folder)} --source"
    if (source := source_of(folder)) is None:
        output.note(
            "The page carries this copy of p2pfleet, so those who install it must trust you. To "
            f"name another source: {change} URL"
        )
    else:
        unless = "needs a password" if source.is_public else "is out of their reach, as it seems"
        output.note(
            f"Visitors get p2pfleet from {source.url}{'' if source.download else ' with git'}. "
            f"If that {unless}, let the page carry it: {change} {PAGE_ITSELF}"
        )
