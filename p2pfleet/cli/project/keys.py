"""The commands for a project's keys: ``replace-key``, ``add-recovery`` and ``recover``."""

import time
from functools import partial
from pathlib import Path
from typing import Any

import click

from p2pfleet.cli.jobs.collection import collect_first, give_up_without_key, no_collect_option
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.node.init import agree_option, finish_setup, note_upnp
from p2pfleet.cli.node.profiles.choice import require_profile
from p2pfleet.cli.options import FILE, owners_folder
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.cli.project import describe
from p2pfleet.cli.project.admission import restart_node
from p2pfleet.cli.project.keep_before import note_kept, parse_date
from p2pfleet.cli.project.reach import note_spread
from p2pfleet.cli.project.texts import recovery_advice
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.rules.hosts import Host, kept_before
from p2pfleet.core.wire.messages import SEQUENCE_MAX
from p2pfleet.node.data_dir import DataDir, folder_option
from p2pfleet.node.project import folders
from p2pfleet.node.project.description import (
    Project,
)
from p2pfleet.node.project.description.links import parse_link
from p2pfleet.node.project.owner.recovery_file import (
    read_recovery,
)

SPREAD_S = 2.0
"""How long the node keeps its old identity, to tell the members that cannot be dialled."""
_HOSTS_DELETE = "Hosts and volunteers delete them when they hear of the new key."


@click.command("add-recovery", epilog=exit_codes(ExitCode.DAMAGED))
@describe.new_recovery_file
@describe.key_folder
@owners_folder
def add_recovery(
    output: Output, folder: Path, recovery_file: Path | None, key_dir: Path | None
) -> None:
    """Add a recovery key, which overrides a stolen key, to a project without one.

    Keep the file away from this machine. A project has one recovery key for good. It protects the
    members that learn of it before the project's key is stolen.
    """
    from p2pfleet.node.project.owner.handover import add_recovery_key
    from p2pfleet.node.project.owner.held_key import owned

    now = owned(folder, DataDir(key_dir or folder, None).folder)
    project, file, running = add_recovery_key(folder, now, recovery_file)
    output.note(recovery_advice(file))
    output.note("It protects each member from the moment that the member has heard of it.")
    project = note_spread(output, folder, project, running)
    output.result(
        describe.document(folder, project) | {"recovery_file": str(file)},
        [f"recovery key  {file} (move it off this machine)"],
    )


@click.command("replace-key", epilog=exit_codes(ExitCode.DAMAGED))
@click.option(
    "--abandon-jobs", is_flag=True,
    help="Stop the unfinished jobs of the old key, and collect their finished results first.",
)  # fmt: skip
@no_collect_option
@describe.key_folder
@owners_folder
def replace_key(
    output: Output, folder: Path, abandon_jobs: bool, no_collect: bool, key_dir: Path | None
) -> None:
    """Hand the project to a new key. Its link and its members stay.

    The new key takes the old one's place as owner, as publisher and as this node's identity. The
    old key and its jobs go to a subfolder. A running node restarts. If the key may have been
    stolen, use 'p2pfleet project recover' instead.
    """
    from p2pfleet.node.project.owner.handover import check_handover, hand_over
    from p2pfleet.node.project.owner.held_key import node_runs, owned

    holder = DataDir(key_dir or folder, None).folder
    check_handover(owned(folder, holder).project, holder, abandon_jobs)
    running = node_runs(folder)
    collect_first(output, holder, no_collect, _HOSTS_DELETE, ends_jobs=True)
    now = owned(folder, holder)  # the node may have heard of changes meanwhile
    project, members = hand_over(folder, holder, now, partial(make_identity, output))
    if now.project.description.sequence == SEQUENCE_MAX:
        output.note(
            "The last description was probably a thief's, so its publishers, other nodes' "
            "addresses and hosts that were not made here were dropped. Check the rest below."
        )
    _finish(output, folder, holder, project, running, members)


@click.command(epilog=exit_codes(ExitCode.UNTRUSTED, ExitCode.DAMAGED))
@click.argument("link")
@click.option(
    "--recovery-file", type=FILE, metavar="FILE",
    required=True, help="The project's recovery key.",
)  # fmt: skip
@click.option("--name", help="The project's name (default: as in the recovery file).")
@describe.described(first=False)
@describe.other_addresses
@click.option(
    "--keep-host", "vouched", multiple=True, metavar="NAME",
    help="Keep this host too; may be repeated. The host at LINK and those that were added from "
    "this data folder are kept anyway.",
)  # fmt: skip
@click.option(
    "--keep-before", metavar="DATE",
    help="Keep the page's figures and the bans that arrived before this local time, at which "
    'nobody else had the key: 2026-03-14 (its start), "2026-03-14 18:30" or now (default: none).',
)  # fmt: skip
@no_collect_option
@describe.node_options
@agree_option
@owners_folder
def recover(
    output: Output,
    folder: Path,
    /,
    link: str,
    recovery_file: Path,
    host: str | None,
    added: tuple[str, ...],
    entries: tuple[str, ...],
    vouched: tuple[str, ...],
    keep_before: str | None,
    no_collect: bool,
    port: int | None,
    page_port: int | None,
    upnp: bool | None,
    profile: str,
    agree: bool,
    **given: Any,
) -> None:
    """Take the project at LINK back with its recovery key, after its key was stolen or lost.

    This works in the owner's data folder and on a new machine. The project gets a new key, which
    becomes this node's identity and the only publisher. Since a thief may have changed the
    description, it starts again from the texts in the recovery file, and from the page of LINK.

    Unfinished jobs of the data folder are stopped and collected first. If a thief is at work, give
    --no-collect to save that time.
    """
    from p2pfleet.node.project.owner.held_key import key_in, node_runs
    from p2pfleet.node.project.owner.recovery import NodeOptions, Recovering, check_key

    recovery, place = read_recovery(recovery_file), parse_link(link)
    before_ms = parse_date(keep_before)
    check_key(recovery, recovery_file, place)
    fields = describe.given_fields(output, **given | {"page": given["page"] or place.page})
    recovering = Recovering(folder, recovery, fields, added, entries, before_ms)
    require_profile(folder, profile)
    running = node_runs(folder)
    if running or key_in(folder):
        collect_first(output, folder, no_collect, _HOSTS_DELETE, ends_jobs=True)
    else:
        give_up_without_key(output, folder, no_collect, _HOSTS_DELETE)
    asked = NodeOptions(host, port, page_port, upnp)
    plan = recovering.plan(place, vouched, asked, output.note)
    project, members = recovering.apply(plan, profile, partial(make_identity, output))

    if plan.fresh:
        finish_setup(output, folder, agree)
    note_upnp(output, plan.settings)
    if plan.about_required:
        output.note(plan.about_required)
    _note_hosts(output, folder, plan.unknown_hosts, plan.left_hosts)
    page = f": make sure that {place.page} leads to this machine or to a new export"
    page = "" if plan.away else page
    output.note(
        f"Members learn of it from each other, and from the page{page}. Add your "
        "colleagues again with 'p2pfleet project update --publisher', and take the recovery key "
        "off this machine."
    )
    note_kept(output, folder, project, before_ms)
    _finish(output, folder, folder, project, running, members)


def _note_hosts(output: Output, folder: Path, unknown: list[Host], left: list[Host]) -> None:
    """Name the hosts that were not added in this folder: those kept, and those ``left`` out."""
    for one in unknown:
        output.note(
            f"The host at {one.page} is kept. If 'p2pfleet status' there names another node "
            f"than {peer_text(one.peer)}, run 'p2pfleet project update --add-host' with its "
            "name."
        )
    for one in left:
        output.note(
            f"The host at {one.page} is left out, since a thief may have added it. If it is yours, "
            f"add it again: p2pfleet project update{folder_option(folder)} --add-host {one.page}"
        )


def _finish(
    output: Output, folder: Path, holder: Path, project: Project, running: bool, members: int
) -> None:
    """Spread the change, make the new key the identity in ``holder``, and print the result."""
    from p2pfleet.node.project.owner.held_key import settle_identity

    has_files = any((holder / name).exists() for name in ("identity.key", "node.sqlite"))
    restarted = False
    running = running and folders.reload_network(folder)  # a waiting command may have ended
    if running and holder == folder:
        time.sleep(SPREAD_S)
        restarted = restart_node(output, folders.home_of(folder))
    else:
        settle_identity(holder)
    if has_files:
        output.note(
            f"The old key's files go to a subfolder {holder / 'identity-*'}. The same task "
            "commands reuse their rows from there. For other results, give it to 'p2pfleet job "
            "results' as --data-dir. Delete it only after that."
        )
    if project.parameters.closed:
        output.note(
            f"Members listed by the new key: {members}. Unused invitations no longer work: "
            "invite whoever is missing again, or run 'p2pfleet network members add'."
        )
    project = note_spread(output, folder, project, running)
    kept = {"kept_before_ms": kept_before(project.description.addresses) or None}
    go_on = f"p2pfleet {'status' if running else 'run'}{folder_option(folder)}"
    output.result(
        describe.document(folder, project) | {"restarted": restarted, "next": go_on} | kept,
        [*describe.lines(project), f"{'Next':<14}{go_on}"],
    )
