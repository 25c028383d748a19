"""The ``run`` command: run a node in the foreground."""

from __future__ import annotations

import gc
import json
import os
import sys
from typing import TYPE_CHECKING

import click

from p2pfleet.cli.node.agreement import settle_agreement, with_upnp_consent
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.node.init import agree_option
from p2pfleet.cli.options import common, located
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.config.node_file import NodeConfig, load_config
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.ids import peer_text
from p2pfleet.node.data_dir import (
    DataDir,
    folder_option,
    is_volunteer_profile,
    join_network,
    profile_file,
)
from p2pfleet.node.logs import log_to_stderr
from p2pfleet.node.signals import Interruptions

if TYPE_CHECKING:
    from p2pfleet.node.app import RunningNode


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.option(
    "--profile", metavar="FILE",
    help="A configuration file or profile name (default: node.toml in the data folder).",
)  # fmt: skip
@click.option("--listen", metavar="ADDR", multiple=True, help="Listen on ADDR; may be repeated.")
@click.option(
    "--bootstrap", metavar="ADDR", multiple=True,
    help="An additional bootstrap address; may be repeated.",
)  # fmt: skip
@click.option("--slots", type=click.IntRange(0, 1024), help="Number of units to run at once.")
@agree_option
@located
@common
@click.pass_obj
def run(
    output: Output,
    place: DataDir,
    profile: str | None,
    listen: tuple[str, ...],
    bootstrap: tuple[str, ...],
    slots: int | None,
    agree: bool,
) -> None:
    """Run a node until SIGINT or SIGTERM.

    Once ready, the node prints its addresses on standard error, and with --json as a document on
    standard output. Killing it is safe: it resumes from its stored state.

    A volunteer's first start shows the volunteer agreement and asks you to accept it.
    """
    from p2pfleet.node.telemetry_setup import read_sources

    file = profile_file(profile) if profile else None
    config = load_config(
        file,
        data_dir=place.folder,
        network=place.network,
        listen=listen,
        bootstrap=bootstrap,
        slots=slots,
        read_sections=read_sources,
        sized=is_volunteer_profile(file),
    )
    if place.network is not None or not (config.data_dir / NETWORK_FILE).exists():
        join_network(config.data_dir, config.network)
    settle_agreement(output, config, agree)
    run_node(output, with_upnp_consent(output, config))


def run_node(
    output: Output,
    config: NodeConfig,
    *,
    liar: bool = False,
    while_stdin: bool = False,
) -> None:
    """Run a node until a signal, or with ``while_stdin`` until standard input ends."""
    import trio

    from p2pfleet.cli.embedded import with_node

    log_to_stderr("debug" if output.debug else config.log_level)

    async def serve(node: RunningNode) -> None:
        gc.freeze()
        _announce(output, config, node)
        await trio.sleep_forever()

    async def stdin_ended() -> None:
        # The parent holds the other end, which closes even if the parent is killed.
        while await trio.to_thread.run_sync(os.read, 0, 1, abandon_on_cancel=True):
            pass

    torn = False
    try:
        with Interruptions().raised():
            make_identity(output, config.data_dir, config.network)
            torn = with_node(
                config,
                serve,
                liar=liar,
                stop_note=lambda: output.note("stopping (interrupt again to force)"),
                until=stdin_ended if while_stdin else None,
            ).torn
    except KeyboardInterrupt:
        pass  # interrupted before the node had started
    if torn:
        raise P2pfleetError(
            "the node did not shut down in time and was terminated.",
            "No data is lost. If this happens again, report it with the end of the node's log.",
        )
    output.note("stopped")


def _announce(output: Output, config: NodeConfig, node: RunningNode) -> None:
    peer = peer_text(node.peer)
    roles = ", ".join(config.roles) + (f", units at once: {config.slots}" if config.slots else "")
    output.note(f"node {peer} of network {config.network.parameters.name}: {roles}")
    for address in node.addresses:
        output.note(f"listening on {address}")
    output.note(f"status: p2pfleet status{folder_option(config.data_dir)}")
    if output.as_json:
        document = {
            "peer": peer,
            "addresses": list(node.addresses),
            "data_dir": str(config.data_dir),
            "network": {"name": config.network.parameters.name, "id": config.network.id.hex()},
            "roles": list(config.roles),
            "pid": os.getpid(),
        }
        sys.stdout.write(json.dumps(document) + "\n")
        sys.stdout.flush()
