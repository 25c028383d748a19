"""``manual``: show the pages that were installed with the program."""

import difflib
from pathlib import Path

import click

from p2pfleet.cli.options import with_output
from p2pfleet.cli.output import Output, can_ask, exit_codes
from p2pfleet.core.errors import usage_error
from p2pfleet.installation.build import PACKAGE, data_root


@click.command(epilog=exit_codes())
@click.argument("page", required=False)
@with_output
def manual(output: Output, page: str | None) -> None:
    """Show a page of the manual, or list its pages.

    PAGE is a name from the list, such as volunteering/policy, or a path as the manual's links and
    node.toml give it, such as docs/volunteering/policy.md.
    """
    root = data_root(PACKAGE)
    pages = pages_in(root)
    if page is None:
        titles = {name: _title(file) for name, file in pages.items()}
        lines = [f"{name:<{max(map(len, titles))}}  {title}" for name, title in titles.items()]
        lines += ["", f"To read one: p2pfleet manual NAME   The files are in {root}"]
        output.result({"folder": str(root), "pages": titles}, lines)
        return
    file = pages[find(page, list(pages))]
    text = file.read_text("utf-8")
    if can_ask(output):
        click.echo_via_pager(text)
    else:
        output.result({"file": str(file), "text": text}, text.splitlines())


def pages_in(root: Path) -> dict[str, Path]:
    """Return each page's file by its name."""
    patterns = ("docs/**/*.md", "nodes/**/*.md", "testnet/*.md", "SECURITY.md")
    files = (file for pattern in patterns for file in sorted(root.glob(pattern)))
    return {_name(file.relative_to(root).as_posix()): file for file in files}


def find(asked: str, names: list[str]) -> str:
    """Return the one name that ``asked`` is, or ends. Raises :class:`P2pfleetError`."""
    name = _name(asked)
    fitting = [name] if name in names else [one for one in names if one.endswith(f"/{name}")]
    if len(fitting) == 1:
        return fitting[0]
    similar = fitting or difflib.get_close_matches(name[:200], names)
    meant = f"Did you mean {' or '.join(similar)}? " if similar else ""
    raise usage_error(
        f"{asked[:80]!r} names {'several pages' if fitting else 'no installed page'}.",
        f"{meant}'p2pfleet manual' lists the pages. The protocol and the benchmarks are only in "
        "the repository.",
    )


def _name(path: str) -> str:
    name = path.partition("#")[0].replace("\\", "/").lstrip("./").removeprefix("docs/")
    return name.removesuffix(".md").removesuffix("/README").removesuffix("/")


def _title(file: Path) -> str:
    lines = file.read_text("utf-8").splitlines()
    return next((line[2:] for line in lines if line.startswith("# ")), "")
