"""``cache``: list and delete the folders of ``--local`` and ``Client.local``."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from typing import Any

import click

from p2pfleet.cli.options import with_output
from p2pfleet.cli.output import Output, can_ask, exit_codes, table
from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.evidence.row_text import counted
from p2pfleet.local.cache import (
    HOME_VARIABLE,
    SAVED_BYTES,
    SAVED_DAYS,
    UNSAVED_DAYS,
    KeptFolder,
    homes,
    size_text,
    surveyed,
)


@click.group(
    help=f"""List or delete the cached results of --local and Client.local.

    They include copies of the model and of your input, with all its columns. Saved results stay
    for {SAVED_DAYS} days after their last use and up to {SAVED_BYTES >> 30} GiB, and unsaved work
    for {UNSAVED_DAYS} days. They are in the cache folder, or in {HOME_VARIABLE}. Downloaded and
    converted models are stored separately, and this command leaves them alone. It also leaves
    the cache folder's 'written', which has a hash of each output file and the paths of its inputs.
    """
)
def cache() -> None:
    pass


@contextmanager
def _folders() -> Iterator[dict[KeptFolder, bool]]:
    """Yield whether each folder is in use. No command takes one during the block."""
    with ExitStack() as held:
        found: dict[KeptFolder, bool] = {}
        for home in homes():
            with suppress(OSError):  # no command can have used it either
                idle, busy = held.enter_context(surveyed(home))
                found |= {one: one in busy or one.has_node() for one in (*idle, *busy)}
        yield found


def _described(folder: KeptFolder, in_use: bool) -> dict[str, Any]:
    until = datetime.fromtimestamp(folder.until_s, UTC).astimezone()
    return {
        "name": folder.path.name, "for": folder.record.title, "jobs": len(folder.record.jobs),
        "bytes": folder.size(), "saved": folder.is_saved, "in_use": in_use,
        "until": f"{until:%Y-%m-%d}" if folder.record.jobs else None, "path": str(folder.path),
    }  # fmt: skip


@cache.command("list", epilog=exit_codes())
@with_output
def list_folders(output: Output) -> None:
    """List the cache's folders, with their size and the date after which they are deleted."""
    with _folders() as folders:
        found = [_described(*one) for one in folders.items()]
    rows = [
        (one["name"], size_text(one["bytes"]), *map(one.get, ("saved", "in_use", "until", "for")))
        for one in found
    ]
    lines = table(("name", "size", "saved", "in use", "until", "for"), rows)
    places = " and ".join(sorted({str(one.path.parent) for one in folders}))
    lines.append(f"{size_text(sum(one['bytes'] for one in found))} in {places}")
    output.result(found, lines if found else ["no results are cached"])


@cache.command(epilog=exit_codes())
@click.argument("names", metavar="[NAME]...", nargs=-1)
@click.option("--all", "everything", is_flag=True, help="Delete all cached results.")
@click.option("--yes", is_flag=True, help="Delete unsaved work without asking.")
@with_output
def remove(output: Output, names: tuple[str, ...], everything: bool, yes: bool) -> int:
    """Delete folders of cached results. Your output files stay.

    A folder that is in use is not deleted, and the exit code is then 1.
    """
    chosen = _chosen(names, everything)
    idle = {one.path: one.record for one, in_use in chosen.items() if not in_use}
    unsaved = ", ".join(one.path.name for one in chosen if one.path in idle and not one.is_saved)
    if unsaved and not yes:
        lost = f"Some results in {unsaved} have not been saved."
        if not (can_ask(output) and click.confirm(f"{lost} Delete them permanently?", err=True)):
            raise P2pfleetError(lost, "Run their command again, or add --yes to delete them.")
    freed = 0
    with _folders() as folders:  # a command may have run while the question was open
        for one, in_use in folders.items():
            if not in_use and idle.get(one.path) == one.record:
                freed += one.size()
                one.delete()
                freed -= one.size()
        left = [one.path.name for one in chosen if one.path.exists()]
    removed = [one.path.name for one in chosen if one.path.name not in left]
    for name in left:
        output.note(f"{name} is in use or write-protected: try again once its command has ended")
    output.result(
        {"removed": removed, "left": left, "freed_bytes": freed},
        [f"removed {counted(len(removed), 'folder')}: {size_text(freed)} freed"],
    )
    return ExitCode.FAILED if left else ExitCode.OK


def _chosen(names: tuple[str, ...], everything: bool) -> dict[KeptFolder, bool]:
    """Return the folders that the arguments name, and whether each is in use."""
    see = "'p2pfleet cache list' shows the names."
    if bool(names) == everything:
        raise usage_error("give either the names of folders or --all.", see)
    with _folders() as folders:
        if unknown := set(names) - {one.path.name for one in folders}:
            raise usage_error(f"the cache has no folder named {min(unknown)[:80]!r}.", see)
    return {one: in_use for one, in_use in folders.items() if everything or one.path.name in names}
