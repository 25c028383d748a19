"""``testnet``: run a test network of real node processes on this machine."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import msgspec

from p2pfleet.cli.dev.testnet_faults import directory_option, drive, kill, park, restart
from p2pfleet.cli.dev.testnet_nodes import node_row, node_table
from p2pfleet.cli.dev.testnet_run import run
from p2pfleet.cli.options import FOLDER, with_output
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import ExitCode, usage_error
from p2pfleet.core.model.ids import parse_peer
from p2pfleet.evidence.row_text import counted
from p2pfleet.local.cluster import ENTRY_POINTS, MAX_NODES, LocalNetwork
from p2pfleet.local.testnet_file import Layout, NodeRecord, layout_of
from p2pfleet.node.data_dir import DataDir, join_network
from p2pfleet.node.signals import Interruptions
from p2pfleet.system import HAS_NAMESPACES
from p2pfleet.system.console import quote
from p2pfleet.testnet.netns import sweep


@click.group(commands=[run, drive, park, kill, restart])
def testnet() -> None:
    """Run a test network of real nodes on this machine."""


@testnet.command(epilog=exit_codes())
@click.option(
    "--nodes", type=click.IntRange(1, MAX_NODES),
    help=f"Number of volunteers, including liars and cars (default: {Layout().nodes}).",
)  # fmt: skip
@click.option(
    "--liars", type=click.IntRange(0, MAX_NODES),
    help="Number of volunteers that vote for wrong outputs (default: 0).",
)  # fmt: skip
@click.option(
    "--cars", type=click.IntRange(0, MAX_NODES),
    help="Number of volunteers that are cars, with the vehicle profile and scripted telemetry "
    "(default: 0). They start parked and charged.",
)  # fmt: skip
@click.option(
    "--day/--no-day", default=None,
    help="Let the cars leave and return by themselves, each at its own hours. A day lasts 144 s.",
)  # fmt: skip
@click.option(
    "--slots", type=click.IntRange(1, 64),
    help="Number of units each node runs concurrently (default: 1).",
)  # fmt: skip
@click.option(
    "--slow", "slow_s", metavar="S", type=click.FloatRange(0, 600),
    help="Add S seconds of idle time to each unit, to run more nodes than there are cores.",
)  # fmt: skip
@click.option(
    "--trust", metavar="DIR", multiple=True, type=FOLDER,
    help="Trust the publisher with this data folder; repeatable. On Windows and macOS the nodes "
    "run only trusted jobs, with no sandbox (default there: the folder that 'submit' uses).",
)  # fmt: skip
@directory_option
@with_output
def up(output: Output, /, trust: tuple[Path, ...], directory: Path, **given: Any) -> None:
    """Start nodes in the background, on 127.0.0.1 only, until 'testnet down'.

    Writes DIR/network.toml for 'submit --network'. A stopped testnet is resumed with the nodes,
    liars, cars and other options that it had, unless you give new ones. Only --trust is not kept.
    """
    network = LocalNetwork(directory, output.note)
    layout = _layout(network.nodes, given)
    interruptions = Interruptions()
    trusted = [DataDir(folder, None) for folder in trust]
    if not trusted and not HAS_NAMESPACES:
        # Otherwise each node would start a browser to run its own user's jobs.
        trusted = [DataDir(None, network.network_file)]
    with interruptions.raised():
        network.up(
            interruptions=interruptions,
            only_for=trusted,
            entry_points=ENTRY_POINTS,
            ordered_ids=True,
            **layout._asdict(),
        )
    network.begin_day()
    if not HAS_NAMESPACES:
        folders = ", ".join(str(one.folder) for one in trusted)
        output.note(
            f"the nodes run jobs with no sandbox, and only those published from {folders}. For "
            "another data folder, start them with --trust DIR"
        )
    file = quote(network.network_file) + (
        f" --data-dir {quote(trusted[0].folder)}" if trust else ""
    )
    where = f"--dir {quote(network.directory)}"
    cars = [node for node in network.nodes if node.car]
    lines = [
        f"{counted(layout.nodes, 'node')} {'is' if layout.nodes == 1 else 'are'} up, "
        f"{layout.liars} of them lying",
        *_numbers("cars", cars),
        *_numbers("liars", [node for node in network.nodes if node.liar]),
        f"network   {network.network_file}",
        f"watch     p2pfleet ui --testnet {quote(network.directory)}",
        f"publish   p2pfleet submit MODEL.onnx INPUTS... --network {file} --output results",
        *(f"drive off p2pfleet testnet drive {car.number} {where}" for car in cars[:1]),
        f"stop      p2pfleet testnet down {where}",
    ]
    output.result(_document(network), lines)


def _numbers(role: str, nodes: Sequence[NodeRecord]) -> list[str]:
    return [f"{role:<10}{', '.join(f'node {one.number}' for one in nodes)}"] if nodes else []


def _layout(records: Sequence[NodeRecord], given: dict[str, Any]) -> Layout:
    """Apply the options that were given. A smaller network keeps the roles of its first nodes."""
    given = {name: value for name, value in given.items() if value is not None}
    earlier = layout_of(records[: given.get("nodes")])
    nodes = given.get("nodes", earlier.nodes)
    for role in ("liars", "cars"):
        if given.setdefault(role, getattr(earlier, role)) > nodes:
            raise usage_error(
                f"{given[role]} {role} are too many for {nodes} nodes.",
                f"Lower --{role}, or raise --nodes.",
            )
    if given.get("day") and not given["cars"]:
        raise usage_error("--day moves the cars, and there are none.", "Add --cars 3.")
    return earlier._replace(**given)


@testnet.command(epilog=exit_codes(ExitCode.NO_NODE, ExitCode.DAMAGED))
@directory_option
@with_output
def status(output: Output, directory: Path) -> int:
    """List each node's kind and state. Exits with 4 unless all are running and responding."""
    network = LocalNetwork(directory, output.note)
    network.node(0)
    document = _document(network)
    output.result(document, node_table(document["nodes"]))
    if silent := [row["name"] for row in document["nodes"] if not row["answers"]]:
        output.note(f"no answer from {', '.join(silent)}")
    return ExitCode.NO_NODE if silent else ExitCode.OK


@testnet.command(epilog=exit_codes(ExitCode.DAMAGED))
@directory_option
@with_output
def down(output: Output, directory: Path) -> None:
    """Stop all nodes. Their folders are kept, and 'testnet up' resumes them.

    Also stops processes that a killed 'testnet run' left in its network namespaces.
    """
    network = LocalNetwork(directory, output.note)
    interruptions = Interruptions()
    with interruptions.raised():
        stopped = network.down(interruptions)
    swept = sweep()
    none = "no node was running" + (
        "" if network.nodes else f": {network.directory} has no testnet"
    )
    lines = [f"{counted(stopped, 'node')} stopped" if stopped else none]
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
@click.option("--name", default="")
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
    name: str,
    while_stdin: bool,
) -> None:
    """Run one testnet node. Only this command can start a lying node."""
    from p2pfleet.cli.node.run import run_node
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
        display_name=name or config.display_name,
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


def _document(network: LocalNetwork) -> dict[str, Any]:
    return {
        "directory": str(network.directory),
        "network": str(network.network_file),
        "nodes": [node_row(network, node) for node in network.nodes],
    }
