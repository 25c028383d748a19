"""The ``init`` command: create a data folder with an identity and a configuration."""

from pathlib import Path
from typing import Any

import click

from p2pfleet.cli.node.agreement import offer_agreement
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.node.profiles.choice import CAR_SETUP, car_lacks_data, finish_car, require_profile
from p2pfleet.cli.node.profiles.unfinished import awaits_consent, resume_setup
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.network_file import load_network
from p2pfleet.config.node_file import NO_PROJECT, NODE_FILE
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.ids import peer_text
from p2pfleet.node.agreement.sandbox_check import SandboxField
from p2pfleet.node.data_dir import (
    DEFAULT_NETWORK,
    PROFILES,
    DataDir,
    folder_option,
    join_network,
    profile_text,
    remembered_network,
    set_up,
)

profile_option = click.option(
    "--profile", type=click.Choice(PROFILES), default="volunteer", show_default=True,
    help="The kind of node to set up.",
)  # fmt: skip
agree_option = click.option(
    "--agree", is_flag=True,
    help="Accept the volunteer agreement without a prompt (read it with 'p2pfleet agreement').",
)  # fmt: skip


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@profile_option
@agree_option
@located
def init(output: Output, place: DataDir, profile: str, agree: bool) -> None:
    """Set up a data folder: identity, network and configuration.

    The volunteer profile gets all cores but one and half of the memory; change that in node.toml.
    For a volunteer, this shows the volunteer agreement and asks you to accept it. With --network,
    the folder joins that network. The identity is created once and never replaced; back it up.
    """
    from p2pfleet.adapters.store import peer_of

    # Here --network names the network to join; it does not select a folder.
    folder = DataDir(place.data_dir, None).folder
    given = load_network(place.network) if place.network else None
    network = given or remembered_network(folder) or DEFAULT_NETWORK
    if _only_joined(folder):
        join_network(folder, network)
        (folder / NODE_FILE).unlink()
    if not (folder / NODE_FILE).exists():
        # The configuration is written last, so that an interrupted init can be repeated.
        join_network(folder, network)
        make_identity(output, folder, network)
        set_up(folder, profile, network)
    elif awaits_consent(folder):
        join_network(folder, network)
        profile = resume_setup(output, folder, profile)
    else:
        require_profile(folder, profile)
        set_up(folder, profile, network)  # refuses
    peer = peer_text(peer_of(make_identity(output, folder, network)))
    go_on = next_command(profile, folder)
    lines = [
        f"peer id   {peer}",
        f"profile   {profile}",
        f"network   {network.parameters.name} ({network.id.hex()[:8]})",
        f"folder    {folder}",
        f"next      {go_on}",
        f"then      p2pfleet doctor{folder_option(folder)}",
        f"service   p2pfleet service install{folder_option(folder)}",
    ]
    if network == DEFAULT_NETWORK:
        output.note("This machine has no project yet. " + NO_PROJECT)
    if not network.bootstrap and profile != "bootstrap":
        output.note(
            f"The network has no bootstrap address yet: add one to {folder / 'network.toml'}, or "
            "pass one with --bootstrap. Without one, only nodes that know this node's address can "
            "find it."
        )
    sandbox = finish_setup(output, folder, agree)
    output.result(
        {
            "peer": peer,
            "profile": profile,
            "network": {"name": network.parameters.name, "id": network.id.hex()},
            "data_dir": str(folder),
            "config": str(folder / NODE_FILE),
            "sandbox": sandbox,
            "next": go_on,
        },
        lines,
    )


def _only_joined(folder: Path) -> bool:
    """Whether ``node.toml`` is the unedited default of 'network join', which init may replace."""
    from p2pfleet.runtime.crypto.membership import ADMISSION_FILE

    file = folder / NODE_FILE
    joined = (folder / ADMISSION_FILE).exists() and file.is_file()
    return joined and file.read_bytes() == profile_text(folder, "volunteer").encode()


def finish_setup(output: Output, folder: Path, agree: bool) -> SandboxField:
    """Return the result of ``offer_agreement``, and say what a car still needs."""
    sandbox = offer_agreement(output, folder, agree)
    finish_car(output, folder, asks=False)
    return sandbox


def note_upnp(output: Output, settings: dict[str, Any]) -> None:
    """Say if the new ``settings`` make the node open ports on the router."""
    if settings.get("upnp"):
        output.note(
            "While it runs, the node asks the router to forward port "
            f"{settings['listen'][0].rpartition('/')[2]} and a second port for transfers (UPnP); "
            "set 'upnp = false' in node.toml to prevent that."
        )


def next_command(profile: str, folder: Path) -> str:
    """Return the command to run after ``init``; a publisher needs no running node."""
    if car_lacks_data(folder):
        return f"p2pfleet {CAR_SETUP}{folder_option(folder)}"
    if profile == "publisher":
        return f"p2pfleet submit MODEL.onnx INPUTS...{folder_option(folder)}"
    return f"p2pfleet run{folder_option(folder)}"
