"""``work trust`` and ``work untrust``. They also work while no node runs."""

from pathlib import Path

import click

from p2pfleet.cli.node.abilities import confirm_trust
from p2pfleet.cli.node.control import check_peer, client_of
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, can_ask, exit_codes
from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.config.node_file import NODE_FILE, NodeConfig, load_config
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import peer_text
from p2pfleet.node.agreement.sandbox_check import native_grade
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.project.description import read_project
from p2pfleet.node.project.folders import home_of, project_folders
from p2pfleet.node.project.transitions import tell_node
from p2pfleet.node.project.trust import (
    end_trust,
    give_trust,
    publishers_of,
    trust_obstacle,
    trusted_in,
)

_peers = click.argument("peers", metavar="[PEER]...", nargs=-1)


@click.command(epilog=exit_codes())
@_peers
@click.option("--yes", is_flag=True, help="Accept the risk without a prompt, for scripts.")
@located
def trust(output: Output, place: DataDir, peers: tuple[str, ...], yes: bool) -> None:
    """Trust the models of the project's present publishers, or of PEER.

    Windows and macOS then run them without a sandbox instead of in a browser, which is faster and
    also generates text. Linux needs trust only for a native GPU, or where its sandbox has grade C.
    A harmful model could do all that you can do on this machine. A publisher that the project adds
    later is not trusted.
    """
    folder, keys = place.folder, frozenset(map(check_peer, peers))
    config, project = machine_config(folder), read_project(folder)
    # A running node decides by its own grade, which a service's restrictions may have lowered.
    running = client_of(place).alive()
    if obstacle := trust_obstacle(config, "C" if running else native_grade()):
        raise obstacle
    keys = keys or publishers_of(project, load_network(folder / NETWORK_FILE))
    if not keys:
        raise usage_error(
            "this network lists no publishers.", suggest("Name one: {}", "work trust PEER")
        )
    if project is not None:
        output.note(f"Project   {project.description.name}")
    if not confirm_trust(output, config, keys, asks=not yes and can_ask(output)):
        raise P2pfleetError("you did not agree.", "Nothing was changed.")
    if not (yes or can_ask(output)):
        raise usage_error(
            "there is no terminal for the question.", "To accept the risk above, add --yes."
        )
    if not tell_node(folder, "trust", peers=sorted(map(peer_text, keys))):
        give_trust(config, native_grade(), folder, keys)
    _show(output, config)


@click.command(epilog=exit_codes())
@_peers
@located
def untrust(output: Output, place: DataDir, peers: tuple[str, ...]) -> None:
    """End the trust in the project's publishers, or in PEER.

    Their models stop at once. Their jobs go on in the browser, if they can run there.
    """
    keys = frozenset(map(check_peer, peers))
    if not tell_node(place.folder, "untrust", peers=list(peers) or None):
        end_trust(place.folder, keys or None)
    _show(output, machine_config(place.folder))


def machine_config(folder: Path) -> NodeConfig:
    """Return the configuration of the machine that helps the project in ``folder``."""
    if not (folder / NETWORK_FILE).exists():
        raise usage_error(f"{folder} has no project.", suggest("Join one with: {}", "join LINK"))
    return load_config(None, data_dir=home_of(folder))


def _show(output: Output, config: NodeConfig) -> None:
    """List every key that the machine trusts, also in its other projects."""
    given = [
        {"peer": key, "folder": str(folder)}
        for folder in project_folders(config.data_dir)
        for key in sorted(map(peer_text, trusted_in([folder])))
    ]
    configured = sorted(map(peer_text, config.trusted_publishers))
    lines = [f"trusted   {one['peer']}, in {one['folder']}" for one in given]
    lines += [f"trusted   {key}, by trusted_publishers in {NODE_FILE}" for key in configured]
    output.result(
        {"trusted": given, "configured": configured}, lines or ["no publisher is trusted now"]
    )
