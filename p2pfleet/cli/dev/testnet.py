"""``testnet``: run a test network of real node processes on this machine."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click
import msgspec

from p2pfleet.cli.dev.testnet_run import run
from p2pfleet.cli.options import FOLDER, with_output
from p2pfleet.cli.output import Output, exit_codes, table
from p2pfleet.config.node_file import default_data_dir
from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.core.model.ids import parse_peer
from p2pfleet.local.cluster import MAX_NODES, LocalNetwork, NodeRecord
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.signals import Interruptions
from p2pfleet.system import HAS_NAMESPACES
from p2pfleet.system.console import quote
from p2pfleet.system.sessions import is_alive

_directory = click.option(
    "--dir", "directory", metavar="DIR", type=FOLDER,
    callback=lambda _, __, given: given or default_data_dir() / "testnet",
    help="The testnet's folder (default: testnet/ in the default data folder).",
)  # fmt: skip


@click.group(commands=[run])
def testnet() -> None:
    """Run a test network of real nodes on this machine."""


@testnet.command(epilog=exit_codes())
@click.option(
    "--nodes", type=click.IntRange(1, MAX_NODES), default=5, show_default=True,
    help="Number of volunteers, including liars.",
)  # fmt: skip
@click.option(
    "--liars", type=click.IntRange(0, MAX_NODES), default=0, show_default=True,
    help="Number of volunteers that vote for wrong outputs.",
)  # fmt: skip
@click.option(
    "--slots", type=click.IntRange(1, 64), default=1, show_default=True,
    help="Number of units each node runs concurrently.",
)  # fmt: skip
@click.option(
    "--slow", "slow_s", metavar="S", type=click.FloatRange(0, 600), default=0.0,
    help="Add S seconds of idle time to each unit, to run more nodes than there are cores.",
)  # fmt: skip
@click.option(
    "--trust", metavar="DIR", multiple=True, type=FOLDER,
    help="Trust the publisher with this data folder; repeatable. On Windows and macOS the nodes "
    "run only trusted jobs, with no sandbox (default there: the folder that 'submit' uses).",
)  # fmt: skip
@_directory
@with_output
def up(
    output: Output,
    nodes: int,
    liars: int,
    slots: int,
    slow_s: float,
    trust: tuple[Path, ...],
    directory: Path,
) -> None:
    """Start nodes in the background, on 127.0.0.1 only, until 'testnet down'.

    Writes DIR/network.toml for 'submit --network'. A stopped testnet is resumed.
    """
    if liars > nodes:
        raise usage_error(f"{liars} liars are too many for {nodes} nodes.", "Lower --liars.")
    network = LocalNetwork(directory, output.note)
    interruptions = Interruptions()
    trusted = [DataDir(folder, None) for folder in trust]
    if not trusted and not HAS_NAMESPACES:
        # Otherwise each node would start a browser to run its own user's jobs.
        trusted = [DataDir(None, network.network_file)]
    with interruptions.raised():
        network.up(nodes, liars, interruptions, slots=slots, slow_s=slow_s, only_for=trusted)
    if not HAS_NAMESPACES:
        folders = ", ".join(str(one.folder) for one in trusted)
        output.note(
            f"the nodes run jobs with no sandbox, and only those published from {folders}. For "
            "another data folder, start them with --trust DIR"
        )
    file = quote(network.network_file) + (
        f" --data-dir {quote(trusted[0].folder)}" if trust else ""
    )
    output.result(
        _document(network),
        [
            f"{nodes} nodes are up, {liars} of them lying",
            f"network   {network.network_file}",
            f"publish   p2pfleet submit MODEL.onnx INPUTS... --network {file} --output results",
            f"stop      p2pfleet testnet down --dir {quote(network.directory)}",
        ],
    )


@testnet.command(epilog=exit_codes(ExitCode.NO_NODE, ExitCode.DAMAGED))
@_directory
@with_output
def status(output: Output, directory: Path) -> int:
    """List the nodes. Exits with 4 unless all of them are running and responding."""
    network = LocalNetwork(directory, output.note)
    document = _document(network)
    if not (rows := document["nodes"]):
        raise P2pfleetError(
            f"there is no testnet in {network.directory}.",
            f"Start one: p2pfleet testnet up --dir {quote(network.directory)}",
            ExitCode.NO_NODE,
        )
    headings = ("node", "alive", "answers", "peers", "executed", "liar", "process", "peer")
    cells = [[row["pid" if name == "process" else name] for name in headings] for row in rows]
    output.result(document, table(headings, cells))
    return ExitCode.OK if all(row["answers"] for row in rows) else ExitCode.NO_NODE


@testnet.command(epilog=exit_codes(ExitCode.DAMAGED))
@_directory
@with_output
def down(output: Output, directory: Path) -> None:
    """Stop all nodes. Their folders are kept, and 'testnet up' resumes them.

    Also stops processes that a killed 'testnet run' left in its network namespaces.
    """
    from p2pfleet.testnet.netns import sweep

    network = LocalNetwork(directory, output.note)
    interruptions = Interruptions()
    with interruptions.raised():
        stopped = network.down(interruptions)
    swept = sweep()
    lines = [f"{stopped} nodes stopped" if stopped else "no node was running"]
    if swept:
        lines.append(f"stopped {swept} processes left by a killed scenario")
    output.result({"directory": str(network.directory), "stopped": stopped, "swept": swept}, lines)


@testnet.command(hidden=True)
@click.option("--data-dir", type=click.Path(path_type=Path), required=True)
@click.option("--network", type=click.Path(path_type=Path), required=True)
@click.option("--listen", required=True)
@click.option("--slots", type=int, default=1)
@click.option("--role", "roles", multiple=True)
@click.option("--liar", is_flag=True)
@click.option("--slow", "slow_s", type=float, default=0.0)
@click.option("--foreground", is_flag=True)
@click.option("--memory-mb", type=int, default=0)
@click.option("--beside", type=click.Path(path_type=Path))
@click.option("--only-for", multiple=True)
@click.option("--while-stdin", is_flag=True)
@with_output
def node(
    output: Output,
    data_dir: Path,
    network: Path,
    listen: str,
    slots: int,
    roles: tuple[str, ...],
    liar: bool,
    slow_s: float,
    foreground: bool,
    memory_mb: int,
    beside: Path | None,
    only_for: tuple[str, ...],
    while_stdin: bool,
) -> None:
    """Run one testnet node. Only this command can start a lying node."""
    from p2pfleet.cli.node.run import run_node
    from p2pfleet.config.node_file import load_config
    from p2pfleet.node.data_dir import join_network
    from p2pfleet.node.telemetry_setup import read_sources

    config = load_config(
        None,
        data_dir=data_dir,
        network=network,
        listen=(listen,),
        roles=roles or ("volunteer",),
        slots=slots,
        read_sections=read_sources,
    )
    if not config.network.parameters.testnet:
        raise usage_error(f"{network} is not a testnet.", "Run a node with: p2pfleet run")
    join_network(config.data_dir, config.network)
    config = msgspec.structs.replace(
        config,
        slow_s=slow_s,
        foreground=foreground,
        beside=beside,
        trusted_publishers=(*config.trusted_publishers, *map(parse_peer, only_for)),
        devices=msgspec.structs.replace(
            config.devices, browser=False if only_for else config.devices.browser
        ),
        memory_mb=max(memory_mb, config.memory_mb),
    )
    run_node(output, config, liar=liar, while_stdin=while_stdin)


def node_row(network: LocalNetwork, record: NodeRecord) -> dict[str, Any]:
    """One node as JSON has it: what is written down, and what it answers now."""
    here = record.process is not None and is_alive(record.process)
    alive = here or record.runs_elsewhere(network.folder(record.number))
    answer = network.status(record.number) if alive else None
    return {
        "node": record.number,
        "alive": alive,
        "answers": answer is not None,
        "peers": answer["peers"] if answer else None,
        "executed": answer["executed"] if answer else None,
        "liar": record.liar,
        "pid": record.process.pid if record.process is not None and here else None,
        "peer": record.peer,
        "address": record.address,
        "data_dir": str(network.folder(record.number)),
        "log": str(network.log(record.number)),
    }


def _document(network: LocalNetwork) -> dict[str, Any]:
    return {
        "directory": str(network.directory),
        "network": str(network.network_file),
        "nodes": [node_row(network, node) for node in network.nodes],
    }
