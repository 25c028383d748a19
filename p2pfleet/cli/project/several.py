"""The commands of a machine that helps several projects: ``list``, ``share`` and ``leave``."""

from pathlib import Path
from typing import Any

import click

from p2pfleet.cli.jobs.collection import collect_first, no_collect_option
from p2pfleet.cli.node.workers import leave_pool, mention_workers, selected_pools
from p2pfleet.cli.options import machines_folder
from p2pfleet.cli.output import Output, exit_codes, table
from p2pfleet.cli.project.withdrawal import withdraw_name
from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.core.errors import ExitCode, suggest, usage_error
from p2pfleet.core.model.choice import SHARE_MAX
from p2pfleet.node.data_dir import folder_option
from p2pfleet.node.project import folders
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.project.transitions import tell_node
from p2pfleet.node.workers.pool import joined_folders


@click.command(name="list", epilog=exit_codes(ExitCode.DAMAGED))
@machines_folder
def list_projects(output: Output, home: Path) -> None:
    """List the projects that this machine helps, with their shares.

    Commands such as peers, credit and work show the first project. For another, give its folder as
    --data-dir.
    """
    _show(output, home)


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("name")
@click.argument("weight", metavar="SHARE", type=click.IntRange(1, SHARE_MAX))
@machines_folder
def share(output: Output, home: Path, name: str, weight: int) -> None:
    """Set the SHARE of the project NAME, at once.

    With shares of 3 and 1, the first project gets three quarters of the computing time while both
    have work. Time that one project does not use goes to the others.
    """
    found = _find(home, name)
    if not tell_node(Path(found["folder"]), "share", network=found["network"], share=weight):
        folders.set_share(Path(found["folder"]), weight)
    _show(output, home)


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("name", required=False)
@no_collect_option
@machines_folder
def leave(output: Output, home: Path, name: str | None, no_collect: bool) -> None:
    """Stop helping the project NAME, and delete its models and data from this machine.

    NAME is the project's name, link or network id, and is needed only with several projects. A
    running node hands its units back and goes on with the other projects, or stops. This machine's
    identity and credit in the project are kept, in case you join again.

    Your name is taken off the project's page. If that cannot be reached, the command says so.
    If you have published jobs there, their finished results are collected first.
    """

    if pools := selected_pools(home):
        _leave_as_workers(output, home, pools, name)
        return
    mention_workers(output, home, "leave")
    found = _find(home, name)
    folder = Path(found["folder"])
    owner, key = load_network(folder / NETWORK_FILE).owner, folder / "identity.key"
    if owner is not None and key.exists() and folder_key(folder).peer == owner:
        raise usage_error(
            f"this machine owns {found['name']}, so it cannot leave it.",
            f"To stop computing: p2pfleet pause{folder_option(home)}",
        )
    then = "They are deleted within 180 days, unless you join again and collect them."
    collect_first(output, folder, no_collect, then)
    named = withdraw_name(output, home, folder)
    ran = folders.leave(home, folder)
    rest = [_row(one) for one in folders.project_folders(home)]
    lines = [f"left {found['name']}"]
    if rest:
        lines.append(f"still helping {', '.join(one['name'] for one in rest)}")
    elif ran:
        lines.append("the node has stopped, since it has no other project")
    document = {"left": found["name"], "network": found["network"], "projects": rest}
    output.result({**document, "name_stays_on": named.pages}, [*lines, *named.lines])


def _leave_as_workers(output: Output, home: Path, pools: list[Path], name: str | None) -> None:
    joined = [joined_folders(pool)[0] for pool in pools]
    found = _find(home, name, joined)
    pool = Path(found["folder"]).parent
    rest = [_row(one) for one in joined if one.parent != pool]
    running = leave_pool(output, pool)
    lines = [f"left {found['name']}; a script or a job that runs 'p2pfleet join' would join again"]
    if running:
        lines.append(f"workers that are still stopping, and then delete their data: {running}")
    document = {"left": found["name"], "network": found["network"], "projects": rest}
    output.result({**document, "stopping": running}, lines)


def _show(output: Output, home: Path) -> None:
    mention_workers(output, home, "status")
    rows = [_row(one) for one in folders.project_folders(home)]
    total = sum(row["share"] for row in rows)
    lines = table(
        ("project", "share", "of the time", "network", "folder"),
        [
            (r["name"], r["share"], f"{r['share'] / total:.0%}", r["network"][:8], r["folder"])
            for r in rows
        ],
    )
    output.result(
        rows, lines if rows else [suggest("no project yet; join one with: {}", "join LINK")]
    )


def _row(folder: Path) -> dict[str, Any]:
    network = load_network(folder / NETWORK_FILE)
    name, link = folders.name_and_link(folder, network)
    return {
        "name": name,
        "link": link,
        "network": network.id.hex(),
        "folder": str(folder),
        "share": folders.share_of(folder),
    }


def _find(home: Path, name: str | None, among: list[Path] | None = None) -> dict[str, Any]:
    """Return the one project that ``name`` selects. Raises :class:`P2pfleetError`."""
    rows = [_row(one) for one in among or folders.project_folders(home)]
    if not rows:
        raise usage_error(f"{home} has no project.", suggest("Join one with: {}", "join LINK"))
    found = [row for row in rows if name is None or _is_called(row, name.strip().casefold())]
    if len(found) == 1:
        return found[0]
    known = ", ".join(f"{row['name']} ({row['network'][:8]})" for row in found or rows)
    problem = "several projects match" if found else "no project matches"
    raise usage_error(
        "this machine helps several projects." if name is None else f"{problem} {name[:80]!r}.",
        f"Give the name or the network id of one of these: {known}",
    )


def _is_called(row: dict[str, Any], text: str) -> bool:
    page, _, fingerprint = text.partition("#")
    digits = fingerprint or text
    known_page = (row["link"] or "").partition("#")[0].casefold().rstrip("/")
    return (
        text == row["name"].casefold()
        or (len(digits) >= 8 and row["network"].startswith(digits))
        or (bool(known_page) and text.rstrip("/") == page.rstrip("/") == known_page)
    )
