"""``work gpu``, which also works while no node runs, and the volunteer of ``generate --gpu``."""

from pathlib import Path

import click
import msgspec

from p2pfleet.cli.convert import converter
from p2pfleet.cli.node.abilities import confirm_gpu, confirm_native_gpu
from p2pfleet.cli.node.work.trust import machine_config
from p2pfleet.cli.options import located, with_output
from p2pfleet.cli.output import Output, can_ask, exit_codes
from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.config.node_file import NODE_FILE, NodeConfig, load_config
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.node.agreement.sandbox_check import native_grade
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.gpus.pytorch import may_have_gpu
from p2pfleet.node.project.description import read_project
from p2pfleet.node.project.folders import project_folders
from p2pfleet.node.project.transitions import with_or_without_node
from p2pfleet.node.project.trust import give_trust, publishers_of, trusted_in
from p2pfleet.ports.replies.node import CONFIGURE


@click.command(epilog=exit_codes())
@click.argument("state", type=click.Choice(["on", "off"]))
@click.option(
    "--trust", is_flag=True,
    help="Agree without a prompt that the project's present publishers use the GPU natively.",
)  # fmt: skip
@located
def gpu(output: Output, place: DataDir, state: str, trust: bool = False) -> None:
    """Turn the GPU on or off, for all projects (in node.toml: gpu, gpu_native).

    Strangers' models use it through a browser, from whose sandbox they reach the GPU's driver. With
    an NVIDIA card, the command also offers to run the language models of trusted publishers on it
    natively, through PyTorch and without a sandbox. That is experimental. A running node restarts
    by itself.
    """
    config, on = machine_config(place.folder), state == "on"
    changes = _turn_on(output, config, place.folder, trust) if on else {"gpu": False}
    running, warnings = _apply(config, place.folder, changes)
    if changes.get("gpu"):
        confirm_gpu(output, asks=False)
    native = bool(changes.get("gpu_native"))
    ways = [
        way for way, used in (("in a browser", changes.get("gpu")), ("natively", native)) if used
    ]
    how = f" ({' and '.join(ways)})" if ways and may_have_gpu(config.devices) else ""
    restart = "; a change restarts the node" if running else ""
    output.result(
        {"gpu": on, "gpu_native": native, "warnings": warnings},
        [f"the GPU is turned {state}{how}{restart}", *warnings],
    )


def _turn_on(output: Output, config: NodeConfig, folder: Path, trust: bool) -> dict[str, bool]:
    """Return the keys for each way to the GPU that is open. Raises if none is."""
    from p2pfleet.node.abilities import with_gpu

    native = {"gpu_native": True} if _agree_to_native(output, config, folder, trust) else {}
    try:
        with_gpu(config)
    except P2pfleetError as error:
        if not native:
            raise
        output.note(f"note: other models stay on the processor: {error.message}")
        return native
    return {"gpu": True, **native}


def _agree_to_native(output: Output, config: NodeConfig, folder: Path, trust: bool) -> bool:
    """Ask for consent to the native GPU. With it, install PyTorch and trust the publishers."""
    from p2pfleet.config.editing import set_keys
    from p2pfleet.node.gpus import consent, pytorch

    if why := consent.why_not_native(config):
        if trust:
            output.note(f"note: --trust is ignored: {why}.")
        return config.devices.gpu_native
    if not (trust or can_ask(output)):
        if not config.devices.gpu_native:
            output.note("note: for the native GPU, run this on a terminal, or add --trust")
        return config.devices.gpu_native
    keys = publishers_of(read_project(folder), load_network(folder / NETWORK_FILE))
    earlier = trusted_in(project_folders(config.data_dir)).union(config.trusted_publishers)
    if not confirm_native_gpu(output, config, keys | earlier, asks=not trust):
        return config.devices.gpu_native
    _require_file(config)
    pytorch.install(config.devices, converter(output, yes=True))
    give_trust(consent.with_native(config), native_grade(), folder, keys)
    set_keys(config.data_dir, config.devices.native_keys)
    return True


def _apply(config: NodeConfig, folder: Path, changes: dict[str, bool]) -> tuple[bool, list[str]]:
    """Save the keys, through the node if one runs. Return whether one does, and the warnings."""
    from p2pfleet.config.editing import set_keys
    from p2pfleet.node.settings import gpu_warnings

    running = with_or_without_node(
        folder, lambda client: CONFIGURE.call_sync(client, **changes), lambda: None
    )
    if running:
        return True, running["warnings"]
    _require_file(config)
    turned_on = any(changes.values())
    also_off = {"gpu_native": False} if config.devices.gpu_native and not turned_on else {}
    set_keys(config.data_dir, changes | also_off)
    return False, gpu_warnings(turned_on)


def _require_file(config: NodeConfig) -> None:
    if not (config.data_dir / NODE_FILE).exists():
        raise usage_error(
            f"{config.data_dir} has no {NODE_FILE}.", suggest("Create it with '{}'.", "init")
        )


@click.command(hidden=True, epilog=exit_codes())
@click.argument("publisher", type=click.Path(path_type=Path))
@click.argument("addresses", nargs=-1)
@with_output
def beside(output: Output, publisher: Path, addresses: tuple[str, ...]) -> None:
    """Run the GPU's volunteer of the publisher in the data folder PUBLISHER, until stdin ends."""
    from p2pfleet.cli.node.run import run_node
    from p2pfleet.publishing.node.own_machines import GPU_FOLDER

    config = load_config(None, data_dir=publisher / GPU_FOLDER, bootstrap=addresses)
    config = msgspec.structs.replace(config, foreground=True, beside=publisher)
    run_node(output, config, while_stdin=True)
