"""Tell a project's owner whether volunteers can reach it, and how a change reaches them."""

import ipaddress
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from p2pfleet.cli.output import Output
from p2pfleet.cli.project.servers import deliver
from p2pfleet.config.node_file import load_config
from p2pfleet.core.model.ids import PeerId
from p2pfleet.node.data_dir import folder_option
from p2pfleet.node.project.description import Project, read_project
from p2pfleet.node.project.owner import hosting


def note_unreachable(output: Output, folder: Path, project: Project) -> None:
    """Warn if the description has no address for machines outside the owner's LAN."""
    if not hosting.is_reachable(project.network.bootstrap):
        again = f"p2pfleet project update{folder_option(folder)}"
        output.note(
            "Warning: the project has no public IPv4 address or name, so volunteers outside its "
            "LAN cannot reach it, wherever its page is."
        )
        output.note(f"  Give it a small server with a name: {again} --add-host NAME")
        output.note(f"  Or forward the node's port on the router, and run: {again} --host NAME")


def note_reach(output: Output, folder: Path, project: Project) -> None:
    """Say if machines outside this LAN cannot reach the node or the page, or may lose them."""
    from p2pfleet.adapters.network.addresses import at_home

    note_unreachable(output, folder, project)
    if project.page_is_hosted:
        return
    again = f"p2pfleet project update{folder_option(folder)}"
    port = load_config(None, data_dir=folder).page.port
    if port is not None and not hosting.is_own_page(folder, project):
        output.note(
            f"{project.description.page} must lead to port {port} of this machine, as through a "
            f"proxy, or hold the files of 'p2pfleet project export DIR{folder_option(folder)}'."
        )
    with suppress(ValueError):
        host = ipaddress.ip_address(urlsplit(project.description.page).hostname or "")
        if at_home(f"/ip{host.version}/{host}"):
            where = "this machine" if host.is_loopback else "this LAN"
            output.note(
                f"The link works only on {where}. For others, give --add-host, or forward the "
                "page's port and give --host, or put 'p2pfleet project export DIR"
                f"{folder_option(folder)}' on a web host and run: {again} --page URL"
            )
        else:
            output.note(
                "The link names an IP address. If that changes, members behind routers cannot "
                "follow the project and must join again. Unless it is fixed, use a name (dynamic "
                f"DNS will do): {again} --host NAME, or --page URL"
            )


def note_spread(
    output: Output,
    folder: Path,
    project: Project,
    running: bool,
    before: Project | None = None,
    fresh: PeerId | None = None,
) -> Project:
    """Pass a change to the hosts, and say how it reaches the members and the page.

    Args:
        running: Whether the folder's node runs.
        before: The project before the change. Hosts that it removes are told too.
        fresh: A host that is not set up yet.

    Returns:
        The project as it is now. The node that delivers it may have updated its own addresses.
    """
    from p2pfleet.ui.public.export import EXPORTED_FILE

    pages = {one.page for one in project.hosts}
    targets = [one for one in project.hosts if one.peer != fresh]
    targets += [one for one in (before.hosts if before else ()) if one.page not in pages]
    if targets:
        deliver(
            output, folder, project, running, targets, before.network.bootstrap if before else ()
        )
    if running:
        output.note("The running node passes it to the members.")
    elif fresh is not None and not targets and not (before and before.page_is_hosted):
        output.note(f"Any members learn of the host once this node runs: {_run(folder)}")
    elif not project.hosts:
        output.note(f"Members get it once the node runs: {_run(folder)}")
    if (folder / EXPORTED_FILE).exists():
        output.note("The page's static copy is now out of date; export it again.")
    return read_project(folder) or project


def _run(folder: Path) -> str:
    return f"p2pfleet run{folder_option(folder)}"
