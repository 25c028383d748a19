"""The ``--source`` option: where a project's page sends visitors for the program."""

from pathlib import Path

import click

from p2pfleet.cli.output import Output
from p2pfleet.core.errors import usage_error
from p2pfleet.node.data_dir import folder_option
from p2pfleet.node.project.description import read_project
from p2pfleet.node.project.description.source import (
    PAGE_ITSELF,
    is_offered,
    is_protected,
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
    if text is None or text in ("", PAGE_ITSELF):
        return text
    source = parse_source(text)
    if not (source.sha256 or is_protected(source.url)):
        raise usage_error(
            f"The source {source} uses plain http, so anybody on the network could replace it.",
            "Give --source an https:// address, or that of a file followed by #sha256=HASH.",
        )
    return str(source)


def note_withheld(output: Output, folder: Path, page: str) -> bool:
    """Say so if the ``page`` of ``folder`` shows no command that installs; return whether."""
    source = source_of(folder)
    if is_offered(source, page) if source else is_protected(page):
        return False
    where = folder_option(folder)
    output.note(
        "The page offers no download of p2pfleet, because it would come over plain HTTP. Send "
        f"volunteers what 'p2pfleet project install-command{where}' prints, or name an https "
        f"address: p2pfleet project update{where} --source URL"
    )
    return True


def keep_source(output: Output, folder: Path, given: str | None) -> None:
    """Save ``--source`` if it was given, and say where visitors get the program."""
    if given is not None:
        named_source(folder).save(given)
    project = read_project(folder)
    if project and not project.hosts and note_withheld(output, folder, project.description.page):
        return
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
