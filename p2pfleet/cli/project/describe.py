"""The commands that create, change and show a project: ``new``, ``update`` and ``show``."""

from __future__ import annotations

import ipaddress
import re
import secrets
import shlex
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

import click

from p2pfleet.cli.node.init import agree_option, finish_setup, note_upnp
from p2pfleet.cli.options import (
    BY_DEFAULT,
    FILE,
    FOLDER,
    in_folder,
    owners_folder,
    stacked,
)
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.cli.project.texts import card, one_line, read_about, recovery_advice
from p2pfleet.cli.project.visitors import (
    note_visitors,
    visitors_change,
    visitors_option,
    visitors_setting,
)
from p2pfleet.config.node_file import NO_PROJECT, NODE_FILE
from p2pfleet.config.page import DEFAULT_PAGE_PORT
from p2pfleet.core.errors import ExitCode, suggest, usage_error
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import NetworkFile, with_recovery
from p2pfleet.core.model.swarm_key import SWARM_KEY_BYTES
from p2pfleet.core.wire.messages import (
    CONTACT_MAX,
    PAGE,
    PAGE_MAX,
    PROJECT_ADDRESSES_MAX,
    PROJECT_NAME_MAX,
)
from p2pfleet.node import projects
from p2pfleet.node.data_dir import PROFILES, DataDir, folder_option, remembered_network, set_up
from p2pfleet.node.owner import description, hosting
from p2pfleet.node.owner.entry_points import FIRST_PORT, own_addresses
from p2pfleet.node.owner.records import folder_key
from p2pfleet.node.owner.recovery_file import Recovery, check_place, left_behind, write_recovery
from p2pfleet.node.project import Project, check_owner, read_project, sign_project
from p2pfleet.node.project.links import parse_link
from p2pfleet.node.project.source import PAGE_ITSELF, named_source, parse_source, source_of

DOWNLOAD_MB = 500
MEMORY_MB = 1024
_RECOVERY = {
    "link": "yes; the link names it",
    "added": "yes; added after the project's start",
    None: "none; the owner adds one with 'p2pfleet project add-recovery'",
}
_MEBIBYTES = click.IntRange(1, 2**20)
_PORT = click.IntRange(1, 65535)

key_folder = click.option(
    "--key-dir", type=FOLDER, metavar="DIR",
    help="The folder with the owner's identity.key, if that is not the data folder.",
)  # fmt: skip
other_addresses = click.option(
    "--address", "entries", multiple=True, metavar="ADDR",
    help="Add another node's bootstrap address, for joining while this node is off.",
)  # fmt: skip
new_recovery_file = click.option(
    "--recovery-file", type=FILE, metavar="FILE",
    help="Write the recovery key to this new file, best on a USB stick (default: beside the data "
    "folder, for you to move).",
)  # fmt: skip
source_option = click.option(
    "--source", metavar="URL",
    help="Where the page's command gets p2pfleet: a git repository, or a .zip or .tar.gz file, "
    f"which may end in #sha256=HASH. With '{PAGE_ITSELF}', the page carries it. Default, or '': "
    "where this copy came from if that is a public host, else the page.",
)  # fmt: skip
node_options = stacked(
    click.option(
        "--port", type=_PORT,
        help="The TCP port that other nodes dial (default: the first free one from "
        f"{FIRST_PORT}).",
    ),
    click.option(
        "--page-port", type=_PORT,
        help=f"The page's TCP port (default: the first free one from {DEFAULT_PAGE_PORT}).",
    ),
    click.option(
        "--no-upnp", is_flag=True, help="Do not ask the router to forward the node's port."
    ),
    click.option(
        "--profile", type=click.Choice(PROFILES), default="publisher", show_default=True,
        help="The kind of node to set up; a volunteer also computes for other publishers.",
    ),
)  # fmt: skip
"""The options of a command that sets up the owner's node."""


def described(first: bool) -> Callable[[Any], Any]:
    """The options for the fields of a description."""
    return stacked(
        click.option(
            "--about", type=click.Path(path_type=Path), metavar="FILE", required=first,
            help="A text file that says what the project is for (4,000 characters at most).",
        ),
        click.option("--contact", required=first, help="An e-mail or web address, shown to all."),
        click.option(
            "--host", metavar="NAME",
            help="This machine's public host name or IP address (default: detect its addresses).",
        ),
        click.option(
            "--page", metavar="URL",
            help="The page's public address, behind a proxy or on another web host (default: as "
            f"before; for a new project this machine, port {DEFAULT_PAGE_PORT}).",
        ),
        click.option(
            "--download-mb", type=_MEBIBYTES, default=DOWNLOAD_MB if first else None,
            show_default=first, help="The size of the largest model that volunteers download.",
        ),
        click.option(
            "--memory-mb", type=_MEBIBYTES, default=MEMORY_MB if first else None,
            show_default=first, help="The most memory that one unit needs.",
        ),
        click.option(
            "--publisher", "added", multiple=True, metavar="PEER",
            help="Let this peer publish jobs too; may be repeated. It needs the id that 'p2pfleet "
            "join LINK --profile publisher' prints.",
        ),
    )  # fmt: skip


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("name")
@described(first=True)
@source_option
@click.option("--closed", is_flag=True, help="Admit only machines that you invite.")
@visitors_option
@node_options
@new_recovery_file
@agree_option
@owners_folder
def new(
    output: Output,
    folder: Path,
    /,
    name: str,
    host: str | None,
    added: tuple[str, ...],
    source: str | None,
    closed: bool,
    visitors: bool | None,
    port: int | None,
    page_port: int | None,
    no_upnp: bool,
    profile: str,
    recovery_file: Path | None,
    agree: bool,
    **given: Any,
) -> None:
    """Start a project called NAME, with this machine as its owner, and print its link.

    Then start the node with 'p2pfleet run', which also serves the project's page. Volunteers give
    the link to 'p2pfleet join'. The command also makes a recovery key, which takes the project back
    if its key is stolen or lost. Move that file off this machine.
    """
    from p2pfleet.adapters.store.identity import put_identity
    from p2pfleet.config.editing import set_keys
    from p2pfleet.runtime.crypto.signing import Signer

    fields = given_fields(output, name=name, **given)
    source = _given_source(source)
    if added and not closed:
        raise usage_error(
            "A publisher of an open project must join first, to get a key that fits it.",
            suggest(
                "Omit --publisher. When it has joined, run: {}", "project update --publisher PEER"
            ),
        )
    others = [description.peer_of(one) for one in added]
    description.check_unused(folder)
    check_place(recovery_file, folder)
    settings = hosting.first_settings(port, page_port, no_upnp, host, fields.get("page"))
    settings |= visitors_setting(visitors, closed)

    secret = secrets.token_bytes(32)
    name = with_recovery(description.network_name(fields["name"]), Signer(secret).peer)
    if not closed:
        output.note("generating the project's key; this takes a few seconds, at times a minute")
    seed, parameters = description.owner_key(name, closed)
    swarm_key = secrets.token_bytes(SWARM_KEY_BYTES) if closed else None
    network = NetworkFile(parameters, swarm_key=swarm_key)
    recovery_file = write_recovery(Recovery(secret, network, (), fields), recovery_file, folder)
    projects.make_place(folder, network)
    put_identity(folder / "identity.key", seed)
    if not (folder / NODE_FILE).exists():
        set_up(folder, profile, network)
    set_keys(folder, settings)
    signer = folder_key(folder)
    found = own_addresses(folder, network, peer_text(signer.peer))
    fields.setdefault("page", hosting.own_page(folder))
    fields |= {
        "addresses": hosting.listed(found, closed),
        "publishers": description.counted({signer.peer, *others}),
    }
    project = sign_project(folder, parameters, signer, time.time_ns() // 10**6, **fields)

    finish_setup(output, folder, profile, agree)
    note_upnp(output, settings)
    note_reach(output, folder, project)
    note_visitors(output, folder, project)
    _keep_source(output, folder, source)
    output.note(recovery_advice(recovery_file))
    where = folder_option(folder)
    go_on = f"p2pfleet run{where}"
    share = f"p2pfleet network invite{where}" if closed else f"p2pfleet join {_quoted(project)}"
    output.result(
        document(folder, project)
        | {"peer": peer_text(signer.peer), "recovery_file": str(recovery_file), "next": go_on},
        [
            f"project     {project.description.name}",
            f"link        {project.link}",
            f"folder      {folder}",
            f"recovery    {recovery_file} (move it off this machine)",
            f"next        {go_on}",
            f"{'to invite' if closed else 'volunteers':<12}{share}",
        ],
    )


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.option("--name", help="The project's name.")
@described(first=False)
@source_option
@click.option(
    "--remove-publisher", "removed", multiple=True, metavar="PEER",
    help="Volunteers stop running this peer's jobs.",
)  # fmt: skip
@other_addresses
@click.option(
    "--remove-address", "dropped", multiple=True, metavar="ADDR", help="Remove such an address."
)
@visitors_option
@key_folder
@owners_folder
def update(
    output: Output,
    folder: Path,
    /,
    host: str | None,
    added: tuple[str, ...],
    source: str | None,
    removed: tuple[str, ...],
    entries: tuple[str, ...],
    dropped: tuple[str, ...],
    visitors: bool | None,
    key_dir: Path | None,
    **given: Any,
) -> None:
    """Change the project's description; members get the new one from each other.

    Whatever is not given stays as it is. A network that you own but that has no description yet
    becomes a project; that needs --about and --contact.
    """
    from p2pfleet.config.editing import set_keys

    fields = given_fields(output, **given)
    source = _given_source(source)
    network = remembered_network(folder)
    if network is None:
        raise usage_error(f"{folder} has no project.", NO_PROJECT)
    signer, known = (
        folder_key(DataDir(key_dir or folder, None).folder, existing=True),
        read_project(folder),
    )
    check_owner(network.parameters, known, signer.peer)
    me = folder_key(folder, existing=True).peer
    if known is None and not {"purpose", "contact"} <= fields.keys():
        raise usage_error(
            f"The network {network.parameters.name} has no description yet.",
            "Give --about FILE and --contact, and --name if you like.",
        )
    before = (me,) if known is None else known.description.publishers
    fields["publishers"] = description.publishers_after(network, before, added, removed)
    listed = description.addresses_after(() if known is None else known.addresses, entries, dropped)
    settings = hosting.new_settings(folder, host, first=known is None and "page" not in fields)
    settings |= visitors_change(visitors, network.parameters.closed, folder)
    if settings and not (folder / NODE_FILE).exists():
        raise usage_error(f"{folder} has no {NODE_FILE}.", suggest("Run '{}' there first.", "init"))

    if settings:
        set_keys(folder, settings)
    if known is None or host is not None:
        end = f"/p2p/{peer_text(me)}"
        found = [one + end for one in settings.get("announce", ())]
        found = found or list(own_addresses(folder, network, peer_text(me)))
        others = network.bootstrap if known is None else ()
        listed = [*hosting.listed(found, network.parameters.closed), *listed, *others]
        if known is not None:
            listed = [one for one in listed if one in found or not one.endswith(end)]
    if known is None:
        first = {
            "name": network.parameters.name,
            "download_mb": DOWNLOAD_MB,
            "memory_mb": MEMORY_MB,
        }
        fields = first | fields
    if "page" not in fields and (known is None or (host and hosting.is_own_page(folder, known))):
        fields["page"] = hosting.own_page(folder)
    fields["addresses"] = tuple(dict.fromkeys(listed))[:PROJECT_ADDRESSES_MAX]
    project = sign_project(folder, network.parameters, signer, time.time_ns() // 10**6, **fields)

    running = projects.reload_network(folder)
    if running and settings:
        projects.apply_projects(folder)
    if known is None:
        output.note("Volunteers will run only the jobs of the publishers below; see --publisher.")
    if known is None or host or "page" in fields:
        note_reach(output, folder, project)
    if visitors is not None:
        note_visitors(output, folder, project)
    if known is None or source is not None:
        _keep_source(output, folder, source)
    note_spread(output, folder, project, running)
    output.result(document(folder, project), lines(project))


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@in_folder(f"The project's folder {BY_DEFAULT}.")
def show(output: Output, folder: Path) -> None:
    """Show the project's description and link, and verify its owner's signature."""
    project, network = read_project(folder), remembered_network(folder)
    if project is not None:
        if file := left_behind(folder, project.parameters.name, project.network.id):
            output.note(recovery_advice(file))
        output.result(document(folder, project), lines(project))
    elif network is None or network.parameters.owner is None:
        raise usage_error(f"{folder} has no project.", NO_PROJECT)
    else:
        raise usage_error(
            f"This node has no description of the network {network.parameters.name}.",
            "It gets one from the members while it runs, once the owner has written one with "
            "'p2pfleet project update'.",
        )


def note_reach(output: Output, folder: Path, project: Project) -> None:
    """Say if machines outside this LAN cannot reach the node or the page, or may lose them."""
    from p2pfleet.adapters.network.addresses import at_home

    again = f"p2pfleet project update{folder_option(folder)}"
    if all(at_home(one) or one.startswith("/ip6/") for one in project.network.bootstrap):
        output.note(
            "The node has no public IPv4 address. For volunteers outside this LAN, forward its "
            f"port on the router and run: {again} --host NAME"
        )
    with suppress(ValueError):
        host = ipaddress.ip_address(urlsplit(project.description.page).hostname or "")
        if at_home(f"/ip{host.version}/{host}"):
            output.note(
                "The link works only on this LAN. For others, forward the page's port and give "
                f"--host, or put 'p2pfleet project export DIR{folder_option(folder)}' on a web "
                f"host and run: {again} --page URL"
            )
        else:
            output.note(
                "The link names an IP address. If that changes, members behind routers cannot "
                "follow the project and must join again. Unless it is fixed, use a name (dynamic "
                f"DNS will do): {again} --host NAME, or --page URL"
            )


def _given_source(text: str | None) -> str | None:
    return text if text in (None, "", PAGE_ITSELF) else str(parse_source(text or ""))


def _keep_source(output: Output, folder: Path, given: str | None) -> None:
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


def note_spread(output: Output, folder: Path, project: Project, running: bool) -> None:
    """Say how a change reaches the members and the page."""
    output.note(
        "The running node passes it to the members."
        if running
        else f"Members get it once the node runs: p2pfleet run{folder_option(folder)}"
    )
    if not hosting.is_own_page(folder, project):
        output.note("If the page is a static copy, export it again.")


def document(folder: Path, project: Project) -> dict[str, Any]:
    """Return the project for ``--json``."""
    network = {"name": project.parameters.name, "id": project.network.id.hex()}
    source = str(source_of(folder) or PAGE_ITSELF)
    return project.view() | {"network": network, "data_dir": str(folder), "source": source}


def lines(project: Project) -> list[str]:
    """Return the project for a terminal."""
    addresses = project.addresses or ("none",)
    return [
        *card(project),
        f"{'Recovery key':<14}{_RECOVERY[project.recovery]}",
        *(f"{'' if row else 'Addresses':<14}{one}" for row, one in enumerate(addresses)),
        f"{'Link':<14}{project.link}",
    ]


def _quoted(project: Project) -> str:
    return shlex.quote(project.link) if "[" in project.link else project.link


def given_fields(output: Output, **given: Any) -> dict[str, Any]:
    """Check the options that were given, and return them as fields of a description."""
    fields = {key: value for key, value in given.items() if value is not None}
    if "name" in fields:
        fields["name"] = one_line("The name", fields["name"], PROJECT_NAME_MAX)
    if "contact" in fields:
        fields["contact"] = one_line("--contact", fields["contact"], CONTACT_MAX)
    if "about" in fields:
        fields["purpose"] = read_about(output, fields.pop("about"))
    if "page" in fields:
        page = parse_link(fields["page"]).page
        path = urlsplit(page).path
        page = page.removesuffix(path) + quote(path, safe="/%+@=,:")
        if len(page) > PAGE_MAX or not re.match(PAGE, page) or "?" in fields["page"]:
            raise usage_error(
                f"{fields['page'][:120]!r} cannot be a project's page.",
                f"Use up to {PAGE_MAX} characters and no query, as in https://example.org/papers",
            )
        fields["page"] = page
    return fields
