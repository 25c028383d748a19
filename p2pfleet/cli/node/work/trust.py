"""``work trust``, ``work untrust`` and ``work gpu``. They also work while no node runs."""

from __future__ import annotations

from pathlib import Path

import click

from p2pfleet.cli.node.abilities import confirm_gpu, confirm_trust
from p2pfleet.cli.node.control import check_peer, client_of
from p2pfleet.cli.node.sandbox_check import native_grade
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, can_ask, exit_codes
from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.config.node_file import NODE_FILE, NodeConfig, load_config
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import peer_text
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.project.description import read_project
from p2pfleet.node.project.folders import home_of, project_folders
from p2pfleet.node.project.transitions import tell_node, with_or_without_node
from p2pfleet.node.project.trust import (
    end_trust,
    give_trust,
    publishers_of,
    trust_obstacle,
    trusted_in,
)
from p2pfleet.ports.replies.node import CONFIGURE

_peers = click.argument("peers", metavar="[PEER]...", nargs=-1)


@click.command(epilog=exit_codes())
@_peers
@click.option("--yes", is_flag=True, help="Accept the risk without a prompt, for scripts.")
@located
def trust(output: Output, place: DataDir, peers: tuple[str, ...], yes: bool) -> None:
    """Trust the models of the project's present publishers, or of PEER.

    Windows and macOS then run them without a sandbox instead of in a browser, which is faster and
    also generates text. Linux needs trust only where its sandbox has grade C. A harmful model could
    do all that you can do on this machine. A publisher that the project adds later is not trusted.
    """
    folder, keys = place.folder, frozenset(map(check_peer, peers))
    config, project = _config(folder), read_project(folder)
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
    if not confirm_trust(output, keys, asks=not yes and can_ask(output)):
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
    _show(output, _config(place.folder))


@click.command(epilog=exit_codes())
@click.argument("state", type=click.Choice(["on", "off"]))
@located
def gpu(output: Output, place: DataDir, state: str) -> None:
    """Turn the GPU on or off, for all projects (in node.toml: gpu).

    It is used through a browser, from whose sandbox models reach the GPU's driver. A running node
    restarts by itself.
    """
    from p2pfleet.config.editing import set_keys
    from p2pfleet.node.abilities import with_gpu
    from p2pfleet.node.settings import gpu_warnings

    on = state == "on"
    running = with_or_without_node(
        place.folder, lambda client: CONFIGURE.call_sync(client, gpu=on), lambda: None
    )
    if running:
        warnings = running["warnings"]
    else:
        config = _config(place.folder)
        if not (config.data_dir / NODE_FILE).exists():
            raise usage_error(
                f"{config.data_dir} has no {NODE_FILE}.", suggest("Create it with '{}'.", "init")
            )
        if on:
            with_gpu(config)
        set_keys(config.data_dir, {"gpu": on})
        warnings = gpu_warnings(on)
    if on:
        confirm_gpu(output, asks=False)
    restart = "; a change restarts the node" if running else ""
    output.result(
        {"gpu": on, "warnings": warnings}, [f"the GPU is turned {state}{restart}", *warnings]
    )


def _config(folder: Path) -> NodeConfig:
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
