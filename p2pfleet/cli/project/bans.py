"""The commands that show who computes for a project, and that ban and unban them."""

import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import click

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.jobs.collection import count_unchecked
from p2pfleet.cli.options import owners_folder
from p2pfleet.cli.output import Output, date_text, exit_codes, table
from p2pfleet.cli.project.servers import DELIVER_S, with_owners_node
from p2pfleet.core.errors import ExitCode, P2pfleetError, suggest, usage_error
from p2pfleet.core.model.amounts import duration
from p2pfleet.core.model.ids import peer_text
from p2pfleet.node.data_dir import folder_option
from p2pfleet.node.project.description import read_project
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.project.transitions import with_or_without_node
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.peers import (
    HOSTS_WITHOUT_BANS,
    PROJECT_BAN,
    PROJECT_UNBAN,
    VOLUNTEERS,
    Conduct,
    ProjectBan,
    VolunteersView,
)


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@owners_folder
def volunteers(output: Output, folder: Path) -> None:
    """List the project's volunteers, and the address blocks of its page's visitors.

    'agreed' and 'wrong' count their checked results in this node's jobs. For a block they cover
    only the tabs that this node has seen computing since its start. 'last result' is when this
    node decided the latest unit in which a volunteer's result was counted. Results are counted in
    groups, so it can lag in a running job.

    While the node is not running, the list has the volunteers with a counted result in a stored
    job, and the named ones that have earned credit. Other names are not saved.
    """
    _check_publisher(folder)
    running, found = _listing(folder)
    if not running:
        output.note(
            "No node answers here, so this is what was stored. It lacks visitors, and results that "
            "this node has not collected yet."
        )
    people = [
        (
            one["peer"],
            one["name"],
            one["connected"] if running else None,
            *_record(one),
            date_text(last_ms) if (last_ms := one.get("last_result_ms")) else "",
        )
        for one in found["volunteers"]
    ]
    blocks = [(one["block"], one["tabs"], *_record(one)) for one in found["blocks"]]
    headings = "volunteer", "name", "connected", "agreed", "wrong", "banned", "last result"
    nobody = "No volunteer has a saved name, or a counted result in a stored job."
    lines = table(headings, people) if people else [nobody]
    lines += [
        f"{one['name'] or one['peer']} holds units, and has been silent for {duration(seconds)}"
        for one in found["volunteers"]
        if (seconds := one.get("silent_s"))
    ]
    if blocks:
        lines += ["", *table(("visitors from", "tabs", "agreed", "wrong", "banned"), blocks)]
    listed = {"volunteers": found["volunteers"], "blocks": found["blocks"]}
    output.result({"running": running, **listed}, lines)


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("who")
@click.option("--reason", default="", metavar="TEXT", help="A note that only you see.")
@owners_folder
def ban(output: Output, folder: Path, who: str, reason: str) -> None:
    """Ban WHO until you unban it.

    WHO is a volunteer's peer id or name, or an IP address, which bans the visitors from its block
    (IPv4 /24, IPv6 /48). 'p2pfleet project volunteers' lists both. Their unsettled results are
    computed again; settled ones stay.

    The owner's bans hold at the project's hosts and, by default, in the jobs of all its
    publishers. Another publisher's hold in its own jobs. A ban does not stop a person who comes
    back with a new key or from another network.
    """
    from p2pfleet.node.project.owner.bans import with_ban
    from p2pfleet.node.project.owner.names import names_file
    from p2pfleet.node.project.owner.stored_bans import edit_bans

    me, now_ms = _check_publisher(folder), time.time_ns() // 10**6
    made = with_or_without_node(
        folder,
        partial(PROJECT_BAN.call_sync, who=who, reason=reason),
        lambda: edit_bans(
            folder, lambda old: with_ban(old, who, reason, names_file(folder).load(), me, now_ms)
        ),
    )
    undo = f"p2pfleet project unban {made['peer'] or made['block']}{folder_option(folder)}"
    why = "unchecked results that rest on the banned votes no longer count"
    count_unchecked(output, folder, why, "They are computed again.")
    waiting = _pass_on(output, folder)
    output.result(
        {"banned": made, "hosts_waiting": waiting},
        [f"banned {_called(made)}", f"To undo it: {undo}"],
    )


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("who")
@owners_folder
def unban(output: Output, folder: Path, who: str) -> None:
    """Lift the ban of WHO: a peer id, a name or an IP address."""
    from p2pfleet.node.project.owner.bans import without_ban
    from p2pfleet.node.project.owner.stored_bans import edit_bans

    _check_publisher(folder)
    lifted = with_or_without_node(
        folder,
        partial(PROJECT_UNBAN.call_sync, who=who),
        lambda: edit_bans(folder, lambda old: without_ban(old, who)),
    )
    waiting = _pass_on(output, folder)
    output.result({"unbanned": lifted, "hosts_waiting": waiting}, [f"unbanned {_called(lifted)}"])


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@owners_folder
def bans(output: Output, folder: Path) -> None:
    """List the banned volunteers and address blocks: yours, the newest first, then the owner's.

    'p2pfleet peers --banned' lists the temporary bans that the node imposes for invalid messages.
    """
    _check_publisher(folder)
    found = _listing(folder)[1]["bans"]
    rows = [
        (
            one["peer"] or one["block"],
            one["name"],
            date_text(one["since_ms"]) if one["since_ms"] else "",
            "by the project's owner" if one.get("by_owner") else one["reason"],
        )
        for one in found
    ]
    lines = table(("banned", "name", "since", "reason"), rows) if rows else ["Nobody is banned."]
    output.result({"bans": found}, lines)


def _pass_on(output: Output, folder: Path) -> list[str]:
    """As the owner, bring the bans to the hosts; return the pages of those that lack them.

    If the folder's node is stopped, one runs in this process meanwhile.
    """
    import trio

    project, client = read_project(folder), ControlClient(folder)
    if project is None or project.description.owner != folder_key(folder, existing=True).peer:
        return []
    running, waiting = client.alive(), [host.page for host in project.hosts]
    run = f"p2pfleet run{folder_option(folder)}"
    if not waiting:
        if not running and project.description.publishers != (project.description.owner,):
            output.note(f"The other publishers learn of it once this node runs: {run}")
        return []

    async def confirm(link: Link) -> None:
        with trio.move_on_after(DELIVER_S):
            while waiting:
                waiting[:] = await HOSTS_WITHOUT_BANS.call(link)
                await trio.sleep(0.2)

    output.note("passing the change to the hosts")
    with suppress(P2pfleetError):
        with_owners_node(folder, running, confirm)
    later = "this node reaches it" if client.alive() else f"this node runs and reaches it: {run}"
    for page in waiting:
        output.note(f"The host {page} does not have the change yet. It gets it once {later}")
    return waiting


def _check_publisher(folder: Path) -> str:
    """Return the folder's peer id. Raises unless it is a project's owner or publisher."""
    project = read_project(folder)
    if project is None:
        raise usage_error(
            f"There is no project in {folder}.",
            suggest("Create one with '{}', or give its folder with --data-dir.", "project new"),
        )
    me, described = folder_key(folder, existing=True).peer, project.description
    if me not in (described.owner, *described.publishers):
        raise usage_error(
            f"this machine neither owns {described.name} nor publishes its jobs.",
            "Give the folder of your own project with --data-dir; 'p2pfleet project list' shows "
            "it. To refuse a publisher's jobs, use 'p2pfleet work deny PEER'.",
        )
    return peer_text(me)


def _listing(folder: Path) -> tuple[bool, VolunteersView]:
    from p2pfleet.node.project.owner.stored_bans import stored_listing

    return with_or_without_node(
        folder,
        lambda client: (True, VOLUNTEERS.call_sync(client)),
        lambda: (False, stored_listing(folder)),
    )


def _record(row: Conduct) -> tuple[object, ...]:
    return row["agreed"], row["contradicted"], row["banned"]


def _called(ban: ProjectBan) -> str:
    if ban["block"]:
        return f"the visitors from {ban['block']}"
    return f"{ban['name']} ({ban['peer']})" if ban["name"] else f"{ban['peer']}"
