"""Write the page as static files for any web host."""

import os
import re
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pfleet.adapters.store.figures import FILE as FIGURES_FILE
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.wire.messages import PAGE, PAGE_MAX
from p2pfleet.node.project.description import Project
from p2pfleet.system.files import replace
from p2pfleet.ui.public.archive import ARCHIVE_FILE, MARK, Archive
from p2pfleet.ui.public.content import ask_node, program_of, read_published
from p2pfleet.ui.public.render import GENERATOR, render

EXPORTED_FILE = "exported"
"""Marks a data folder whose page has a static copy somewhere."""


@dataclass(frozen=True)
class Exported:
    """The ``files`` belong at ``url``. They have ``figures`` if the node answered."""

    files: tuple[Path, ...]
    url: str
    link: str
    figures: bool
    project: Project


def export_page(folder: Path, target: Path, url: str | None = None) -> Exported:
    """Write the page of the project in ``folder`` into ``target``, replacing an earlier export.

    ``url`` is where the files will be, if not at the page that the description names.

    Raises:
        P2pfleetError: There is no project, ``url`` is none, or ``target`` cannot take the files.
    """
    published = read_published(folder)
    project = published.project
    url = project.description.page if url is None else url.rstrip("/")
    if len(url) > PAGE_MAX or not re.match(PAGE, url):
        raise usage_error(
            f"--url {url[:80]!r} is not the address of a page.",
            f"Give at most {PAGE_MAX} characters, as in https://example.org/papers.",
        )
    link, figures = f"{url}#{project.fingerprint}", ask_node(folder, project)
    program = program_of(folder)
    html = render(project, figures, time.time(), live=False, link=link, program=program)
    contents = {"index.html": html, **published.files}
    if isinstance(program, Archive):
        contents[ARCHIVE_FILE] = program.content
    files = {target / name: content for name, content in contents.items()}
    try:
        _check_target(target, ARCHIVE_FILE in contents)
        target.mkdir(parents=True, exist_ok=True)
        for path, content in files.items():
            # Not replace_file, whose files only their owner can read: the web server is not that.
            fresh = path.with_name(f".{path.name}.{os.getpid()}")
            fresh.write_bytes(content)
            replace(fresh, path)
    except OSError as error:
        raise P2pfleetError(
            f"{target} cannot be written: {error.strerror or error}.", "Choose another folder."
        ) from error
    with suppress(OSError):
        (folder / EXPORTED_FILE).touch()
    return Exported(tuple(files), url, link, figures is not None, project)


def has_figures(folder: Path) -> bool:
    """Whether a node has stored figures in ``folder``."""
    return (folder / FIGURES_FILE).exists()


def _check_target(target: Path, carries: bool) -> None:
    if (target / "identity.key").exists():
        raise usage_error(
            f"{target} is a node's data folder; a web host would publish its private key.",
            "Choose an empty folder.",
        )
    if key := next(target.glob("*.recovery-key"), None):
        raise usage_error(
            f"{key} is a recovery key, which a web host would publish.", "Choose an empty folder."
        )
    marks = {"index.html": GENERATOR.encode()} | ({ARCHIVE_FILE: MARK} if carries else {})
    for name, mark in marks.items():
        if (target / name).exists() and mark not in (target / name).read_bytes():
            raise usage_error(
                f"{target / name} exists and is not an earlier export.",
                "Choose another folder, or remove that file.",
            )
