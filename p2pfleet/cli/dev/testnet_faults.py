"""``testnet drive``, ``park``, ``kill`` and ``restart``: take one node away, or bring it back."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from p2pfleet.cli.dev.testnet_nodes import node_row, state_text
from p2pfleet.cli.options import FOLDER, stacked, with_output
from p2pfleet.cli.output import CommandFailed, Output, exit_codes
from p2pfleet.config.node_file import default_data_dir
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.node.signals import Interruptions
from p2pfleet.system.console import quote

WAIT_S = 120.0
POLL_S = 0.1

Row = dict[str, Any]

directory_option = click.option(
    "--dir", "directory", metavar="DIR", type=FOLDER,
    callback=lambda _, __, given: given or default_data_dir() / "testnet",
    help="The testnet's folder (default: testnet/ in the default data folder).",
)  # fmt: skip
_one_node = stacked(click.argument("number", metavar="N", type=int), directory_option, with_output)
_CODES = exit_codes(ExitCode.NO_NODE, ExitCode.DAMAGED)


@click.command(epilog=_CODES)
@_one_node
def drive(output: Output, number: int, directory: Path) -> None:
    """Make car N drive off: it stops computing, releases its units and loses its connections.

    In a testnet with --day, this holds until the car's next departure or return.
    """
    network = _running(output, directory, number)
    network.drive(number)
    row = _wait(output, network, number, _is_gone)
    output.result(row, [f"{row['name']} is driving: it computes nothing, and has no connections"])


@click.command(epilog=_CODES)
@_one_node
def park(output: Output, number: int, directory: Path) -> None:
    """Bring car N home: it gets another address, reconnects and computes again.

    In a testnet with --day, this holds until the car's next departure or return.
    """
    network = _running(output, directory, number)
    network.park(number)
    row = _wait(output, network, number, _is_home)
    address = row["address"].partition("/p2p/")[0]
    output.result(row, [f"{row['name']} is parked, and listens on {address}"])


@click.command(epilog=_CODES)
@_one_node
def kill(output: Output, number: int, directory: Path) -> None:
    """Kill node N without warning, as a power cut would."""
    network = LocalNetwork(directory, output.note)
    network.node(number)
    network.kill(number)
    row = node_row(network, network.node(number))
    output.result(row, [f"{row['name']} is {state_text(row)}"])


@click.command(epilog=_CODES)
@_one_node
def restart(output: Output, number: int, directory: Path) -> None:
    """Start node N again from its folder. If it runs, it is killed first."""
    network, interruptions = LocalNetwork(directory, output.note), Interruptions()
    network.node(number)
    with interruptions.raised():
        network.restart(number, interruptions)
    row = _wait(output, network, number, lambda row: bool(row["answers"]))
    output.result(row, [f"{row['name']} is up: {state_text(row)}"])


def _is_gone(row: Row) -> bool:
    return row["state"] == "driving" and not (row["peers"] or row["address"])


def _is_home(row: Row) -> bool:
    return bool(row["car"] and row["car"]["place"] == "parked" and row["address"])


def _running(output: Output, directory: Path, number: int) -> LocalNetwork:
    """Return the testnet, if the process of its node ``number`` runs."""
    network = LocalNetwork(directory, output.note)
    node = network.node(number)
    if (state := node.process_state(network.folder(number))) != "running":
        again = f"restart {number}" if any(one.process for one in network.nodes) else "up"
        raise P2pfleetError(
            f"{node.label} is {state}.",
            f"Start it: p2pfleet testnet {again} --dir {quote(network.directory)}",
            ExitCode.NO_NODE,
        )
    return network


def _wait(output: Output, network: LocalNetwork, number: int, holds: Callable[[Row], bool]) -> Row:
    """Return the node's row once it ``holds``, so that the command reports what has happened."""
    node, deadline = network.node(number), time.monotonic() + WAIT_S
    with output.while_busy(lambda: f"waiting for {node.label}"):
        while not holds(row := node_row(network, node)):
            if not row["alive"] or time.monotonic() > deadline:
                raise CommandFailed(
                    f"{node.label} is {state_text(row)}.",
                    f"See its log: {network.log(number)}",
                    ExitCode.NO_NODE,
                    row,
                )
            time.sleep(POLL_S)
    return row
