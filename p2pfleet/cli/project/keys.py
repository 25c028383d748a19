"""The commands for a project's keys: ``replace-key``, ``add-recovery`` and ``recover``."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfleet.adapters.control.client import RESTART
from p2pfleet.cli.jobs.collection import collect_first, no_collect_option
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.node.init import agree_option, finish_setup, note_upnp
from p2pfleet.cli.node.profiles.choice import require_profile
from p2pfleet.cli.options import FILE, owners_folder, renamed_option
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.cli.project import describe
from p2pfleet.cli.project.admission import restart_node
from p2pfleet.cli.project.keep_before import note_kept, parse_date
from p2pfleet.cli.project.reach import note_spread
from p2pfleet.cli.project.texts import recovery_advice
from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.config.node_file import NO_PROJECT, NODE_FILE
from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import JobId, peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.core.rules.hosts import KEPT_PREFIX, Host, hosts_in, kept_before
from p2pfleet.core.state.peers.succession import appointed
from p2pfleet.core.wire.messages import SEQUENCE_MAX
from p2pfleet.installation.build import described
from p2pfleet.jobs.job_note import SUBMITTED, JobNote
from p2pfleet.node.data_dir import DataDir, folder_option, is_on, remembered_network, set_up
from p2pfleet.node.project import folders
from p2pfleet.node.project.description import (
    PROJECT_FILE,
    Project,
    check_owner,
    put_project,
    read_project,
)
from p2pfleet.node.project.description.links import Link, fetch_project, parse_link
from p2pfleet.node.project.owner import description, hosting, hosts
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.project.owner.recovery_file import (
    TEXTS,
    Recovery,
    check_place,
    read_recovery,
    write_recovery,
)
from p2pfleet.node.project.transitions import wait_for_folder, with_or_without_node
from p2pfleet.ports.replies.node import STATUS

if TYPE_CHECKING:
    from p2pfleet.runtime.crypto.signing import Signer

SPREAD_S = 2.0
"""How long the node keeps its old identity, to tell the members that cannot be dialled."""
_UNCHANGED = "Nothing was changed."
_HOSTS_DELETE = "Hosts and volunteers delete them when they hear of the new key."


@click.command("add-recovery", epilog=exit_codes(ExitCode.DAMAGED))
@describe.new_recovery_file
@describe.key_folder
@owners_folder
def add_recovery(
    output: Output, folder: Path, recovery_file: Path | None, key_dir: Path | None
) -> None:
    """Give a project of release 0.3.0 a recovery key, which overrides a stolen key.

    Keep the file away from this machine. A project has one recovery key for good. It protects the
    members that learn of it before the project's key is stolen.
    """
    from p2pfleet.node.project.owner.key_changes import with_recovery_key
    from p2pfleet.runtime.crypto.signing import Signer

    network, known, owner = _owned(folder, key_dir)
    if known.recovery:
        raise usage_error(
            f"{known.description.name!r} has a recovery key, which cannot be replaced: a thief "
            "could do the same.",
            "If it is lost, stolen or not yours, start a new project.",
        )
    check_place(recovery_file, folder)
    running, seed = _running(folder), secrets.token_bytes(32)
    project = with_recovery_key(known, owner, Signer(seed).peer, time.time_ns() // 10**6)
    texts = {key: getattr(known.description, key) for key in TEXTS}
    file = write_recovery(Recovery(seed, network, project.changes, texts), recovery_file, folder)
    put_project(folder, project, folder_key(folder, existing=True).peer)
    if running:
        folders.reload_network(folder)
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
    from p2pfleet.node.project.owner import key_changes
    from p2pfleet.node.project.owner.members import add_members

    holder = DataDir(key_dir or folder, None).folder
    network, known, old = _owned(folder, key_dir)
    key_changes.check_replaceable(known)
    if (jobs := _running_jobs(holder)) and not abandon_jobs:
        raise usage_error(
            f"Only the present key can finish its jobs, and {len(jobs)} of them are unfinished: "
            f"{', '.join(job.hex()[:12] for job in jobs[:5])}.",
            f"{_UNCHANGED} Wait for them, or give --abandon-jobs, which stops them and keeps "
            "their finished rows for the same commands to reuse.",
        )
    running, closed = _running(folder), network.parameters.closed
    collect_first(output, holder, no_collect, _HOSTS_DELETE, ends_jobs=True)
    network, known, old = _owned(folder, key_dir)  # the node may have heard of changes meanwhile
    members = key_changes.all_members(network, folder) if closed else []
    with _next_key(output, holder, network, folder) as new:
        now_ms = time.time_ns() // 10**6
        project = key_changes.replaced(known, old, new, now_ms, hosts.own_hosts(folder).load())
        after = key_changes.signed_again(network, project, new, members, now_ms)
        if closed and running and not known.retired:  # older nodes must know it as a member
            add_members(folder / NETWORK_FILE, holder, [peer_text(new.peer)])
        put_project(folder, project, new.peer if holder == folder else None, after)
    if known.description.sequence == SEQUENCE_MAX:
        output.note(
            "The last description was probably a thief's, so its publishers, other nodes' "
            "addresses and hosts that were not made here were dropped. Check the rest below."
        )
    _finish(output, folder, holder, project, running, len(members))


@click.command(epilog=exit_codes(ExitCode.UNTRUSTED, ExitCode.DAMAGED))
@click.argument("link")
@click.option(
    "--recovery-file", type=FILE, metavar="FILE",
    required=True, help="The project's recovery key.",
)  # fmt: skip
@click.option("--name", help="The project's name (default: as in the recovery file).")
@describe.described(first=False)
@describe.other_addresses
@renamed_option(
    "--keep-host", "vouched", was="--keep-server", multiple=True, metavar="NAME",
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
    no_upnp: bool,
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
    from p2pfleet.config.editing import set_keys
    from p2pfleet.node.project.owner import key_changes
    from p2pfleet.node.project.owner import recovery as recovering
    from p2pfleet.node.project.owner.kept import adopted_file
    from p2pfleet.node.project.owner.requirement import recovered_requirement

    recovery, place = read_recovery(recovery_file), parse_link(link)
    network, before_ms = recovery.network, parse_date(keep_before)
    if not network.id.hex().startswith(place.fingerprint):
        raise P2pfleetError(
            f"{recovery_file} is the recovery key of {recovery.texts['name']!r:.90} "
            f"(#{network.id.hex()[:32]}), and not of the project at that link.",
            _UNCHANGED,
            ExitCode.UNTRUSTED,
        )
    fields = recovery.texts | describe.given_fields(
        output, **given | {"page": given["page"] or place.page}
    )
    publishers = description.publishers_after(network, (), added, ()) if added else ()
    others = description.addresses_after((), entries, ())
    others += [f"{KEPT_PREFIX}{before_ms}"] if before_ms else []
    if not is_on(folder, network):
        description.check_unused(folder)
    require_profile(folder, profile)
    running, fresh = _running(folder), not (folder / NODE_FILE).exists()
    collect_first(output, folder, no_collect, _HOSTS_DELETE, ends_jobs=True)
    seen, own = _seen(output, folder, place, recovery), hosts.own_hosts(folder).load()
    hosted, left = hosts.recovered_hosts(own, seen, fields["page"], vouched)
    required, about_required = recovered_requirement(folder, seen)
    kept = hosts_in(tuple(hosted))
    away = host is None and any(one.page == fields["page"] for one in kept)
    asked = recovering.NodeOptions(host, port, page_port, no_upnp)
    settings = recovering.recovered_settings(folder, asked, fields["page"], fresh, away)

    if not is_on(folder, network):
        folders.make_place(folder, network)
    network, old = load_network(folder / NETWORK_FILE), _key_in(folder)
    if fresh:
        set_up(folder, profile, network)
    set_keys(folder, settings)
    members = recovering.recovered_members(network, folder, old, kept)
    with _next_key(output, folder, network, folder) as new:
        here = recovering.addresses_here(folder, network, settings, new.peer, away)
        listed = (*hosting.listed(here, network.parameters.closed), *others)
        fields |= {
            "publishers": (new.peer, *publishers),
            "addresses": hosts.fitted((*hosted, *listed), len(required.entries)),
            "required": required,
        }
        now_ms = time.time_ns() // 10**6
        project = key_changes.recovered(recovery, seen, old, new, now_ms, fields)
        after = key_changes.signed_again(network, project, new, members, now_ms)
        adopted_file(folder).save(-1 if before_ms else None)
        put_project(folder, project, new.peer, after)
    recovering.dial_earlier(folder, seen, new.peer, here)

    if fresh:
        finish_setup(output, folder, agree)
    note_upnp(output, settings)
    hosts.record_hosts(folder, hosted)
    if about_required:
        output.note(about_required)
    _note_hosts(output, folder, [one for one in kept if one.entry not in own], left)
    page = f": make sure that {place.page} leads to this machine or to a new export"
    output.note(
        f"Members learn of it from each other, and from the page{'' if away else page}. Add your "
        "colleagues again with 'p2pfleet project update --publisher', and take the recovery key "
        "off this machine."
    )
    note_kept(output, folder, project, before_ms)
    _finish(output, folder, folder, project, running, len(members))


def _running_jobs(folder: Path) -> list[JobId]:
    """Return the open own jobs of a data folder, without those that only wait to be collected."""
    from p2pfleet.adapters.store.sqlite_store import active_own_jobs

    jobs = active_own_jobs(folder / "node.sqlite")
    return [job for job in jobs if not JobNote.read(folder / SUBMITTED, job.hex()).halted]


def _owned(folder: Path, key_dir: Path | None) -> tuple[NetworkFile, Project, Signer]:
    """Return the folder's network and project, and the owner's key."""
    network, known = remembered_network(folder), read_project(folder)
    if network is None or known is None:
        raise usage_error(f"{folder} has no project.", NO_PROJECT)
    holder = DataDir(key_dir or folder, None).folder
    _settle_identity(holder)
    signer = folder_key(holder, existing=True)
    check_owner(network.parameters, known, signer.peer)
    return network, known, signer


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


def _key_in(folder: Path) -> Signer | None:
    _settle_identity(folder)
    with suppress(P2pfleetError):
        return folder_key(folder, existing=True)
    return None


def _seen(output: Output, folder: Path, place: Link, recovery: Recovery) -> list[Project]:
    """Return the project as the folder and the page have it. Recovery needs neither."""
    found, file = list[Project](), folder / PROJECT_FILE
    try:
        found += filter(None, [read_project(folder)])
    except P2pfleetError:
        file.replace(file.with_suffix(".damaged"))
    try:
        found.append(fetch_project(place)[0])
    except (P2pfleetError, Malformed):
        output.note(f"{place.page} does not serve the project now; recovery does not need it.")
    found = [one for one in found if one.parameters == recovery.network.parameters]
    own = recovery.changes
    if any(
        appointed(one.changes) != appointed(own) and one.changes != own[: len(one.changes)]
        for one in found
    ):
        output.note(
            "Warning: the old key has also signed key changes that leave out this recovery key. "
            "Members that heard of those first will not follow until they leave and join again."
        )
    return found


def _running(folder: Path) -> bool:
    """Whether the folder's node runs. Raises :class:`P2pfleetError` for one of another release."""
    status = with_or_without_node(folder, STATUS.call_sync, lambda: None)
    if status and described(status) != described():
        raise usage_error(f"The node in {folder} runs another release. {_UNCHANGED}", RESTART)
    return status is not None


def _settle_identity(folder: Path) -> None:
    """Adopt a key that waits in ``folder``. Raises :class:`P2pfleetError` if its node runs."""
    from p2pfleet.adapters.store import lock_data_dir
    from p2pfleet.node.renewal import NEXT_FILE, finish_renewal

    if (folder / NEXT_FILE).exists():
        wait_for_folder(folder)
        with lock_data_dir(folder):
            finish_renewal(folder)


@contextmanager
def _next_key(output: Output, holder: Path, network: NetworkFile, folder: Path) -> Iterator[Signer]:
    """Put the next key into ``holder``. It stays only if the project in ``folder`` has got it."""
    from p2pfleet.node.renewal import NEXT_FILE
    from p2pfleet.runtime.crypto.signing import Signer

    new = Signer(make_identity(output, holder, network, NEXT_FILE))
    try:
        yield new
    except BaseException:
        known = read_project(folder)
        if known is None or known.description.owner != new.peer:
            (holder / NEXT_FILE).unlink()
        raise


def _finish(
    output: Output, folder: Path, holder: Path, project: Project, running: bool, members: int
) -> None:
    """Spread the change, make the new key the identity in ``holder``, and print the result."""
    had_key, restarted = (holder / "identity.key").exists(), False
    running = running and folders.reload_network(folder)  # a waiting command may have ended
    if running and holder == folder:
        time.sleep(SPREAD_S)
        restarted = restart_node(output, folders.home_of(folder))
    else:
        _settle_identity(holder)
    if had_key:
        output.note(
            f"The old key and its jobs go to a subfolder {holder / 'identity-*'}. The same task "
            "commands reuse their rows from there. For other results, give it to 'p2pfleet job "
            "results' as --data-dir. Delete it only after that."
        )
    if project.parameters.closed:
        output.note(
            f"The new key has listed {members} members. Unused invitations no longer work: invite "
            "whoever is missing again, or run 'p2pfleet network members add'."
        )
    if project.verified.parting is None:
        output.note(
            "Nodes of release 0.3.0 and older cannot follow this change; they must upgrade."
        )
    elif project.parameters.closed and not (
        running and project.changes[-1].change.kind == "replace"
    ):
        output.note("Members with release 0.3.0 or older must upgrade to reach the new key.")
    project = note_spread(output, folder, project, running)
    kept = {"kept_before_ms": kept_before(project.description.addresses) or None}
    go_on = f"p2pfleet {'status' if running else 'run'}{folder_option(folder)}"
    output.result(
        describe.document(folder, project) | {"restarted": restarted, "next": go_on} | kept,
        [*describe.lines(project), f"{'Next':<14}{go_on}"],
    )
