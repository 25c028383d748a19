"""The ``network`` commands that create, show and update a network file."""

import time
from pathlib import Path

import click
import msgspec

from p2pfleet.cli.network.invitations import bootstrap_option, invite, join, new
from p2pfleet.cli.network.members import members, network_file
from p2pfleet.cli.options import (
    BY_DEFAULT,
    FILE,
    data_dir_option,
    in_folder,
    owners_folder,
    with_output,
)
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.addresses import require_bootstrap
from p2pfleet.config.network_file import (
    MAX_BOOTSTRAP,
    check_network_name,
    load_network,
    save_network,
)
from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import (
    DEFAULT_VOTES_A_SUBNET,
    MAX_PUZZLE_BITS,
    MAX_VOTES_A_SUBNET,
    NetworkFile,
)
from p2pfleet.core.model.puzzle import DEFAULT_BITS, DEFAULT_TIME, fits
from p2pfleet.core.model.swarm_key import (
    MAX_SWARM_KEY_FILE_BYTES,
    parse_swarm_key,
)
from p2pfleet.core.rules.required import Required
from p2pfleet.node.data_dir import DataDir, folder_option
from p2pfleet.node.project.owner.entry_points import running_addresses
from p2pfleet.node.project.owner.new_network import new_network, usual_parameters
from p2pfleet.node.project.owner.records import folder_key


@click.group(commands=[new, members, invite, join])
def network() -> None:
    """Create, inspect, administer or join a network."""


@network.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", type=FILE)
@click.option("--name", required=True, help="Lowercase letters, digits, dots and dashes.")
@click.option(
    "--testnet", is_flag=True, help="Create a test network, whose nodes can be told to lie."
)
@click.option(
    "--owned", is_flag=True,
    help="Make this data folder's identity the owner, who can sign requirements.",
)  # fmt: skip
@click.option(
    "--puzzle-bits", type=click.IntRange(0, MAX_PUZZLE_BITS), metavar="N",
    help="Proof of work for each identity; each bit doubles it, 0 disables it (default: "
    f"{DEFAULT_BITS}, {DEFAULT_TIME}; 0 with --testnet or --closed).",
)  # fmt: skip
@click.option(
    "--votes-a-subnet", type=click.IntRange(0, MAX_VOTES_A_SUBNET), metavar="N",
    help="Maximum volunteers whose results for a unit count, from one /24 (IPv4) or /48 (IPv6); "
    f"0 means no limit (default: {DEFAULT_VOTES_A_SUBNET}; 0 with --testnet or --closed).",
)  # fmt: skip
@click.option(
    "--closed", is_flag=True,
    help="Admit only members that the owner lists or invites; implies --owned. Connections are "
    "also encrypted with a new swarm key.",
)  # fmt: skip
@click.option(
    "--swarm-key", "swarm_key_file", type=FILE,
    help="With --closed: use the key in this file (libp2p swarm.key format) instead of a new one.",
)  # fmt: skip
@bootstrap_option
@owners_folder
def create(
    output: Output,
    folder: Path,
    file: Path,
    name: str,
    testnet: bool,
    owned: bool,
    puzzle_bits: int | None,
    votes_a_subnet: int | None,
    closed: bool,
    swarm_key_file: Path | None,
    bootstrap: tuple[str, ...],
) -> None:
    """Create a network and write it to FILE; give that file to every participant."""
    if file.exists():
        raise usage_error(f"{file} already exists.", "Choose another name, or remove it.")
    check_network_name(name)
    require_bootstrap(bootstrap)
    if swarm_key_file is not None and not closed:
        raise usage_error("Only a closed network has a swarm key.", "Add --closed.")
    swarm_key = None if swarm_key_file is None else _swarm_key(swarm_key_file)
    owner = folder_key(folder).peer if owned or closed else None
    parameters = usual_parameters(name, owner, closed, testnet)
    given = {"puzzle_bits": puzzle_bits, "votes_a_subnet": votes_a_subnet}
    changes = {key: value for key, value in given.items() if value is not None}
    found = new_network(msgspec.structs.replace(parameters, **changes), bootstrap, swarm_key)
    save_network(file, found)
    try:
        found = load_network(file)
    except P2pfleetError:
        file.unlink(missing_ok=True)
        raise
    if owner is not None and not fits(found.terms, owner):
        output.note(
            "The owner's key predates the network and does not fit its puzzle. It can still sign "
            "requirements, but a node on this network needs another --data-dir."
        )
    _show(output, file, found)


@network.command(epilog=exit_codes())
@click.argument("file", type=FILE, required=False)
@in_folder("Without FILE: the data folder.")
def show(output: Output, folder: Path, file: Path | None) -> None:
    """Show the network in FILE (default: the data folder's) and verify its owner's signature."""
    file = network_file(file, folder)
    _show(output, file, load_network(file))


@network.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", type=FILE, required=False)
@click.option(
    "--onnxruntime", required=True, metavar="VERSION",
    help="The minimum onnxruntime version for running the network's jobs; 0 for any.",
)  # fmt: skip
@owners_folder
def require(output: Output, folder: Path, file: Path | None, onnxruntime: str) -> None:
    """Add an owner-signed requirement for all nodes to the network in FILE.

    The default is the data folder's network file. The running node, or any that starts with the
    updated FILE, spreads the requirement. A project's hosts get it at once; 'p2pfleet project
    require' also takes a release and a reason.
    """
    from p2pfleet.cli.project.reach import note_spread
    from p2pfleet.node.project.folders import reload_network
    from p2pfleet.node.project.owner.requirement import require_runtime

    file = network_file(file, folder)
    after, home, project = require_runtime(folder, file, onnxruntime, time.time_ns() // 10**6)
    if home is None:
        output.note(f"No node has it yet. It spreads from the first one that starts with {file}.")
    elif project is not None:
        note_spread(output, home, project, reload_network(home))
    elif reload_network(home):
        output.note("The running node passes it to the members.")
    else:
        output.note(f"Members get it once the node runs: p2pfleet run{folder_option(home)}")
    _show(output, file, after)


@network.command(name="add-bootstrap", epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", type=FILE)
@click.argument("addresses", metavar="[ADDR]...", nargs=-1)
@data_dir_option(f"The running node's data folder {BY_DEFAULT}.")
@with_output
def add_bootstrap(
    output: Output, file: Path, addresses: tuple[str, ...], data_dir: Path | None
) -> None:
    """Add bootstrap addresses to FILE: each ADDR, or those of the running node.

    Any reachable node can serve as a bootstrap node without further configuration. The network id
    does not change; give the updated FILE to new participants.
    """
    found = load_network(file)
    if not addresses:
        addresses = running_addresses(DataDir(data_dir, file).folder, found)
        if not addresses:
            raise P2pfleetError(
                "The node has no address that other machines can dial.",
                suggest("Give the address explicitly: {}", "network add-bootstrap FILE ADDR"),
            )
    require_bootstrap(addresses)
    together = tuple(dict.fromkeys((*addresses, *found.bootstrap)))[:MAX_BOOTSTRAP]
    after = msgspec.structs.replace(found, bootstrap=together)
    save_network(file, after)
    _show(output, file, after)


def _swarm_key(file: Path) -> bytes:
    try:
        with file.open("rb") as stream:
            return parse_swarm_key(stream.read(MAX_SWARM_KEY_FILE_BYTES).decode("utf-8"))
    except (OSError, UnicodeDecodeError, Malformed) as error:
        raise usage_error(
            f"{file} contains no swarm key: {getattr(error, 'strerror', None) or error}.",
            "A key file has three lines: /key/swarm/psk/1.0.0/, /base16/, and 64 hexadecimal "
            "digits.",
        ) from error


def _closed_text(found: NetworkFile) -> str:
    if not found.parameters.closed:
        return "no: anyone can join"
    key = "with" if found.swarm_key is not None else "without"
    return f"yes, {key} a swarm key (p2pfleet network members list)"


def _show(output: Output, file: Path, found: NetworkFile) -> None:
    from p2pfleet.runtime.crypto.membership import listed
    from p2pfleet.runtime.crypto.requirements import opened_requirement

    asked = None if found.requirement is None else opened_requirement(found).requirement
    owner, bits = found.owner, found.parameters.puzzle_bits
    document = {
        "file": str(file.absolute()),
        "name": found.parameters.name,
        "id": found.id.hex(),
        "testnet": found.parameters.testnet,
        "owner": None if owner is None else peer_text(owner),
        "puzzle_bits": bits,
        "votes_a_subnet": found.parameters.votes_a_subnet,
        "bootstrap": list(found.bootstrap),
        "closed": found.parameters.closed,
        "swarm_key": found.swarm_key is not None,
        "members": len(listed(found)),
        "requirement": None
        if asked is None
        else {
            "onnxruntime": asked.onnxruntime,
            "sequence": asked.sequence,
            "issued_ms": asked.issued_ms,
        },
    }
    rows = {
        "network": f"{found.parameters.name} ({found.id.hex()[:8]})",
        "testnet": "yes" if found.parameters.testnet else "no",
        "owner": document["owner"] or "nobody",
        "puzzle": f"{bits} bits: {2**bits:,} attempts per identity on average" if bits else "none",
        "closed": _closed_text(found),
        "requires": Required().with_runtime(asked.onnxruntime if asked else "").text,
        "bootstrap": ", ".join(found.bootstrap) or "none",
        "file": document["file"],
    }
    output.result(document, [f"{key:<10}{value}" for key, value in rows.items()])
