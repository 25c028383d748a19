"""The ``uninstall`` command: stop everything, and remove the program and perhaps its data."""

import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click

from p2pfleet.cli.options import with_output
from p2pfleet.cli.output import Output, can_ask, exit_codes
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.installation.files import remove
from p2pfleet.installation.layout import Installation
from p2pfleet.installation.removal import exclusive, remove_program
from p2pfleet.installation.tools import Failure
from p2pfleet.service.systemd_unit import STATE_FOLDER
from p2pfleet.upgrade import running
from p2pfleet.upgrade.own_data import Folder, data_folders

DASHBOARD_S: Final = 3.0
"""How long a dashboard that started this command has to show the result."""


@click.command(epilog=exit_codes())
@click.option("--yes", is_flag=True, help="Do not ask. Data is kept without --delete-data.")
@click.option(
    "--delete-data", is_flag=True,
    help="Also delete the data folder and the cache, unless they have a project's key or a "
    "publisher's results.",
)  # fmt: skip
@click.option("--dry-run", is_flag=True, help="Only show the program's folder and the data.")
@with_output
def uninstall(output: Output, yes: bool, delete_data: bool, dry_run: bool) -> None:
    """Stop the node, and remove the service, the launcher and the program.

    The command asks before it deletes data. It deletes a project's key or a publisher's results
    only if you confirm that in a terminal. Results that you saved elsewhere are never touched.
    """
    ours = running.writable_installation(
        "Remove any service with 'p2pfleet service uninstall', and then the program as it was "
        "installed, with pip or uv."
    )
    data = data_folders(ours)
    lines = [f"program   {ours.environment}", *(f"data      {_about(one)}" for one in data)]
    if dry_run:
        output.result(_document(ours, data, removed=False), lines)
        return
    chosen = [one for one in data if delete_data and not one.protected]
    if not yes:
        if not can_ask(output):
            raise usage_error(
                "Uninstalling needs your consent.", "Run it in a terminal, or add --yes."
            )
        for line in lines:
            output.early(line)
        if not click.confirm(
            "Stop all p2pfleet nodes and commands, and remove the program?", err=True
        ):
            output.result(None, ["Nothing was removed."])
            return
        chosen = [one for one in data if one in chosen or (one.may_ask and _agrees(one))]
    try:
        with exclusive(ours):
            waiting = running.stop_everything(ours, output.note)
        # On Windows, the command's own launchers wait too, and end with it.
        waiting = [one for one in waiting if "uninstall" not in running.words_of(one)]
        os.chdir(ours.prefix.anchor)
        for one in chosen:
            _delete(one)
        is_gone = remove_program(ours)
    except Failure as error:
        raise P2pfleetError(str(error)) from error
    lines = [f"removed   {ours.environment}{'' if is_gone else ' (its last files go in a moment)'}"]
    for one in data:
        outcome = "deleted" if one.deleted else "partly deleted" if one in chosen else "kept"
        lines.append(f"{outcome:<9} {one.folder if one in chosen else _about(one)}")
    for key in sorted({key for one in data for key in one.folder.parent.glob("*.recovery-key")}):
        lines.append(f"kept      {key}, a project's secret recovery key")
    output.result(_document(ours, data, removed=True), lines)
    sys.stdout.flush()
    if waiting:
        time.sleep(DASHBOARD_S)
        running.end(waiting)
        for one in chosen:  # the dashboard had a file open there
            _delete(one)


def _about(one: Folder) -> str:
    size = f" ({one.bytes / 10**6:,.1f} MB)" if one.bytes else ""
    return f"{one.folder}{size}{', with ' if one.protected else ''}{' and '.join(one.protected)}"


def _agrees(one: Folder) -> bool:
    if not one.protected:
        lost = (
            ", with this machine's identity and credit" if (one.folder / "VERSION").exists() else ""
        )
        return click.confirm(f"Delete {one.folder}{lost}?", err=True)
    question = (
        f"{one.folder} has {' and '.join(one.protected)}. "
        "To lose that for good, type 'delete'; to keep it, press Enter"
    )
    return str(click.prompt(question, "", show_default=False, err=True)).strip() == "delete"


def _delete(one: Folder) -> None:
    remove(one.folder)
    one.deleted = not one.folder.exists() or set(os.listdir(one.folder)) <= {"dashboard.json"}
    if one.deleted and Path(os.path.realpath(STATE_FOLDER)) == one.folder:
        remove(STATE_FOLDER)  # systemd's link to it


def _document(ours: Installation, data: Sequence[Folder], removed: bool) -> dict[str, Any]:
    folders = [{**vars(one), "folder": str(one.folder)} for one in data]
    return {"program": str(ours.environment), "data": folders, "removed": removed}
