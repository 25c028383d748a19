"""The ``config check`` command: validate the configuration and show its effective values."""

import click
import msgspec
from msgspec.structs import replace

from p2pfleet.cli.node.config_text import config_lines
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.energy import energy_document
from p2pfleet.config.node_file import NodeConfig, load_config
from p2pfleet.config.work import work_document
from p2pfleet.core.model.ids import peer_text
from p2pfleet.node.data_dir import DataDir, is_volunteer_profile, profile_file
from p2pfleet.node.project.joining.agreement import has_agreed, upnp_told


@click.group()
def config() -> None:
    """Check a node's configuration."""


@config.command(epilog=exit_codes())
@click.option("--profile", metavar="FILE", help="Check this file instead of node.toml.")
@located
def check(output: Output, place: DataDir, profile: str | None) -> None:
    """Validate node.toml and network.toml and show the main settings; --json has all."""
    file = profile_file(profile) if profile else None
    from p2pfleet.node.telemetry_setup import read_sources, source_name, unheard

    found = load_config(
        file,
        data_dir=place.folder,
        network=place.network,
        read_sections=read_sources,
        sized=is_volunteer_profile(file),
    )
    warnings = unheard(found)
    document = config_document(found)
    sources, agreed = [source_name(source) for source in found.sources], has_agreed(found)
    document |= {"sources": sources, "agreed": agreed, "upnp_told": upnp_told(found)}
    lines = config_lines(replace(found, upnp_told=upnp_told(found)), sources, agreed)
    output.result(
        {"ok": True, "config": document, "warnings": warnings},
        [*lines, *(f"warning: {warning}" for warning in warnings)],
    )


def config_document(found: NodeConfig) -> dict[str, object]:
    """Convert a configuration for JSON. Raises if the network file's signatures are invalid."""
    document: dict[str, object] = msgspec.structs.asdict(found)
    document["data_dir"] = str(found.data_dir)
    document["energy"] = energy_document(found.energy, found.departures)
    for internal in (
        "departures",
        "sources",
        "file",
        "foreground",
        "beside",
        "gpu_flag",
        "memory_mb_without_gpu",
    ):
        del document[internal]
    document["meter"] = msgspec.structs.asdict(found.meter)
    document["page"] = msgspec.structs.asdict(found.page)
    document["devices"] = msgspec.structs.asdict(found.devices)
    document["work"] = work_document(found.work)
    document["trusted_publishers"] = tuple(map(peer_text, found.trusted_publishers))
    from p2pfleet.runtime.crypto.membership import check_signatures

    check_signatures(found.network)
    parameters, requirement = found.network.parameters, found.network.requirement
    document["network"] = {
        "name": parameters.name,
        "testnet": parameters.testnet,
        "id": found.network.id.hex(),
        "owner": None if parameters.owner is None else peer_text(parameters.owner),
        "puzzle_bits": parameters.puzzle_bits,
        "votes_a_subnet": parameters.votes_a_subnet,
        "closed": parameters.closed,
        "onnxruntime_min": None if requirement is None else requirement.onnxruntime,
    }
    return document
