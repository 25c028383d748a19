"""The commands that create, change and show a project: ``new``, ``update`` and ``show``."""

import shlex
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import click

from p2pfleet.cli.jobs.collection import collect_first, no_collect_option
from p2pfleet.cli.node.init import agree_option, finish_setup, note_upnp
from p2pfleet.cli.node.profiles.choice import require_profile
from p2pfleet.cli.options import (
    BY_DEFAULT,
    FILE,
    FOLDER,
    in_folder,
    owners_folder,
    stacked,
)
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.cli.project import servers
from p2pfleet.cli.project.own_certificate import OwnPage, terms_option
from p2pfleet.cli.project.reach import note_reach, note_spread
from p2pfleet.cli.project.source import given_source, keep_source, source_option
from p2pfleet.cli.project.texts import card, one_line, read_about, recovery_advice
from p2pfleet.cli.project.visitors import (
    note_visitors,
    visitors_change,
    visitors_option,
    visitors_setting,
)
from p2pfleet.config.node_file import NO_PROJECT, load_config
from p2pfleet.config.page import DEFAULT_PAGE_PORT
from p2pfleet.core.errors import ExitCode, suggest, usage_error
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.wire.messages import (
    CONTACT_MAX,
    PROJECT_NAME_MAX,
)
from p2pfleet.node.data_dir import PROFILES, DataDir, folder_option, remembered_network
from p2pfleet.node.project.description import Project, read_project
from p2pfleet.node.project.description.links import parse_page
from p2pfleet.node.project.description.source import PAGE_ITSELF, named_source, source_of
from p2pfleet.node.project.owner import description, hosting
from p2pfleet.node.project.owner.entry_points import FIRST_PORT
from p2pfleet.node.project.owner.recovery_file import (
    check_place,
    left_behind,
)
from p2pfleet.node.project.owner.update import DOWNLOAD_MB, MEMORY_MB, Edits, Update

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
        "--upnp/--no-upnp", default=None,
        help="Ask the router to forward ports (default: only in an open project).",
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
            help="This machine's own public name or IP address (default: detect its addresses).",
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
@terms_option
@servers.server_options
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
    accept_terms: bool,
    server: str | None,
    server_port: int | None,
    added: tuple[str, ...],
    source: str | None,
    closed: bool,
    visitors: bool | None,
    port: int | None,
    page_port: int | None,
    upnp: bool | None,
    profile: str,
    recovery_file: Path | None,
    agree: bool,
    **given: Any,
) -> None:
    """Start a project called NAME, with this machine as its owner, and print its link.

    Volunteers give the link to 'p2pfleet join'. They must reach one machine of the project. With
    --add-host that is a server, which you set up with the command that this one prints. Otherwise
    it is this machine: start its node with 'p2pfleet run', which also serves the project's page.

    The command also makes a recovery key, which takes the project back if its key is stolen or
    lost. Move that file off this machine.
    """
    from p2pfleet.node.project.owner.founding import Founding

    fields = given_fields(output, name=name, **given)
    source, wanted = given_source(source), servers.given_server(server, server_port)
    if wanted and (host or page_port or "page" in fields):
        raise usage_error(
            "With --add-host, the server has the project's address and serves its page.",
            "Omit --host, --page and --page-port.",
        )
    if added and not closed:
        raise usage_error(
            "A publisher of an open project must join first, to get a key that fits it.",
            suggest(
                "Omit --publisher. When it has joined, run: {}", "project update --publisher PEER"
            ),
        )
    others = [description.peer_of(one) for one in added]
    description.check_unused(folder)
    require_profile(folder, profile)
    check_place(recovery_file, folder)
    settings: dict[str, Any] = visitors_setting(visitors, closed)
    if wanted:
        settings = hosting.hosted_settings(port)
    else:
        upnp = not closed if upnp is None else upnp
        settings |= hosting.first_settings(port, page_port, upnp, host, fields.get("page"))
    settings |= OwnPage(host, accept_terms, not (page_port or "page" in fields)).settings(output)

    with servers.generating(output, "the project's key", slow=not closed):
        founding = Founding(fields, closed)
    made = servers.make_host(output, wanted, founding.network.parameters) if wanted else None
    recovery_file = founding.save_recovery_key(folder, recovery_file)
    founding.set_up(folder, profile, settings)
    project = founding.sign(folder, others, made)

    finish_setup(output, folder, agree)
    if not made:
        note_upnp(output, settings)
        note_reach(output, folder, project)
        note_visitors(output, folder, project)
        keep_source(output, folder, source)
    elif source is not None:
        named_source(folder).save(source)
    output.note(recovery_advice(recovery_file))
    where, owner = folder_option(folder), peer_text(project.description.owner)
    setup, steps = servers.instructions(folder, project, made, visitors) if made else (None, [])
    go_on = setup["command"] if setup else f"p2pfleet run{where}"
    share = f"p2pfleet network invite{where}" if closed else f"p2pfleet join {_quoted(project)}"
    output.result(
        document(folder, project)
        | {"peer": owner, "recovery_file": str(recovery_file), "next": go_on}
        | ({"server": setup} if setup else {}),
        [
            f"project     {project.description.name}",
            f"link        {project.link}",
            f"folder      {folder}",
            f"recovery    {recovery_file} (move it off this machine)",
            f"next        {'set up the server, as follows' if setup else go_on}",
            f"{'to invite' if closed else 'volunteers':<12}{share}",
            *steps,
        ],
    )


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.option("--name", help="The project's name.")
@described(first=False)
@terms_option
@servers.server_options
@click.option(
    "--remove-host", "retired", multiple=True, metavar="NAME",
    help="Remove the host with this name or URL; may be repeated.",
)  # fmt: skip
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
@no_collect_option
@key_folder
@owners_folder
def update(
    output: Output,
    folder: Path,
    /,
    host: str | None,
    accept_terms: bool,
    added: tuple[str, ...],
    server: str | None,
    server_port: int | None,
    retired: tuple[str, ...],
    source: str | None,
    removed: tuple[str, ...],
    entries: tuple[str, ...],
    dropped: tuple[str, ...],
    visitors: bool | None,
    no_collect: bool,
    key_dir: Path | None,
    **given: Any,
) -> None:
    """Change the project's description; members get the new one from each other.

    Whatever is not given stays as it is. A network that you own but that has no description yet
    becomes a project; that needs --about and --contact.

    --add-host with the name of an existing host gives it a new key, for a lost or rebuilt server.
    The command passes a change to the hosts even if this machine's node is stopped.

    Before a host is removed or gets a new key, your results that wait there are collected. Those of
    another publisher cannot be, so the command counts them.
    """
    fields = given_fields(output, **given)
    source, wanted = given_source(source), servers.given_server(server, server_port)
    edits = Edits(host, wanted, retired, added, removed, entries, dropped)
    change = Update(folder, DataDir(key_dir or folder, None).folder, fields, edits)
    network, known = change.network, change.known
    page = _PageOptions(visitors, source, change.has_page_here())
    change.add_settings(page.settings(folder, network.parameters.closed, adds_host=bool(wanted)))
    if host or accept_terms:
        here = "page" not in fields and (accept_terms or change.was_own or change.takes_page)
        own = OwnPage(host, accept_terms, here, load_config(None, data_dir=folder).page)
        change.add_settings(certificate := own.settings(output))
        change.takes_page |= bool(certificate)
    if known is not None:
        _collect_orphans(output, folder, change, known, no_collect)
    made = servers.make_host(output, wanted, network.parameters) if wanted else None

    project, running = change.apply(made)
    _note_reach(output, folder, project, change, renamed=bool(host))
    page.apply(output, folder, project, first=known is None, adds_host=bool(made))
    if known is not None:
        servers.note_change(output, known, project, made, change.was_own)
    project = note_spread(
        output, folder, project, running, known, fresh=made.peer if made else None
    )
    change.dismiss_hosts()
    setup, steps = servers.instructions(folder, project, made, visitors) if made else (None, [])
    output.result(
        document(folder, project) | ({"server": setup} if setup else {}), lines(project) + steps
    )


def _note_reach(
    output: Output, folder: Path, project: Project, change: Update, renamed: bool
) -> None:
    """Say who can reach the project, if it is new or the way to it has changed."""
    if change.known is None:
        output.note("Volunteers will run only the jobs of the publishers below; see --publisher.")
    if change.known is None or renamed or "page" in change.fields or change.plan.gone:
        note_reach(output, folder, project)


class _PageOptions(NamedTuple):
    """``--visitors`` and ``--source``. They apply to a page ``here``, or to a new host's."""

    visitors: bool | None
    source: str | None
    here: bool

    @property
    def given(self) -> bool:
        return self.visitors is not None or self.source is not None

    def settings(self, folder: Path, closed: bool, adds_host: bool) -> dict[str, Any]:
        """Check the options, and return this node's keys. Raises :class:`P2pfleetError`."""
        if self.visitors is not None and adds_host:
            visitors_setting(self.visitors, closed)  # it goes into the host's command
        elif self.here:
            return visitors_change(self.visitors, closed, folder)
        elif self.given and not adds_host:
            option = {None: "--source URL", True: "--visitors", False: "--no-visitors"}[
                self.visitors
            ]
            raise usage_error(
                f"This machine serves no page, so {option.split()[0]} has no effect here.",
                f"Nothing was changed. On each host, run: p2pfleet project host {option}",
            )
        return {}

    def apply(
        self, output: Output, folder: Path, project: Project, first: bool, adds_host: bool
    ) -> None:
        """Save the source, and say what the options do."""
        if self.visitors is not None and not adds_host:
            note_visitors(output, folder, project)
        if self.here and (first or self.source is not None):
            keep_source(output, folder, self.source)
        elif self.source is not None:
            named_source(folder).save(self.source)
        if self.here and self.given and project.hosts and not adds_host:
            output.note("That holds for this machine's page. A host's has: p2pfleet project host")


def _collect_orphans(
    output: Output, folder: Path, change: Update, known: Project, no_collect: bool
) -> None:
    """Collect or count the results that a change of hosts or of publishers orphans."""
    me, before, drops_host = change.me, set(known.description.publishers), bool(change.plan.gone)
    removed = before.difference(change.fields["publishers"])
    if not (drops_host or removed):
        return
    others = [peer_text(one) for one in (before if drops_host else removed) - {me}]
    then = "Hosts and volunteers delete a removed publisher's results."
    then = then if removed else "Volunteers that still have them must be online to deliver them."
    collect_first(
        output, folder, no_collect, then, ends_jobs=me in removed, others=others,
        own=drops_host or me in removed,
    )  # fmt: skip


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
        *(
            f"{'' if row else 'Hosts':<14}{one.page} ({peer_text(one.peer)})"
            for row, one in enumerate(project.hosts)
        ),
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
        fields["page"] = parse_page(fields["page"])
    return fields
