"""The ``devices`` commands: pair a phone or a car's screen, list and remove them."""

import io
import sys
import time
from functools import partial

import click

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.hints import command
from p2pfleet.cli.node.machines import Listing
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, exit_codes, table
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.amounts import duration
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.project.folders import home_of
from p2pfleet.node.project.transitions import with_or_without_node
from p2pfleet.node.tabs.device_text import device_text
from p2pfleet.ports.replies.sandbox import DEVICE_PAIR, DEVICE_REMOVE, DEVICES, PairedView


@click.group(cls=Listing)
def devices() -> None:
    """Let a phone or a car's screen compute for this node, in its browser.

    The default command is 'list'.
    """


@devices.command("list", epilog=exit_codes(ExitCode.DAMAGED))
@located
def list_(output: Output, place: DataDir) -> None:
    """List the paired devices, with their state and the units that they have computed."""
    found: PairedView | None = with_or_without_node(place.folder, DEVICES.call_sync, lambda: None)
    running = found is not None
    if found is None:
        from p2pfleet.node.tabs.pairing import devices_file

        stored = devices_file(home_of(place.folder)).load().devices
        found = {"paired": [one.view() for one in stored], "url": None, "problem": None}
        output.note("No node answers here, so no device computes.")
    rows = [(one["id"], one["name"], one["units"], device_text(one)) for one in found["paired"]]
    lines = table(("id", "device", "units", "state"), rows)
    if not rows:
        lines = [f"No device is paired. Pair one with: {command(place, 'devices', 'pair')}"]
    elif found["problem"] or found["url"]:
        lines += ["", found["problem"] or f"Their page: {found['url']}"]
    output.result({"running": running, **found}, lines)


@devices.command(epilog=exit_codes(ExitCode.NO_NODE))
@click.option("--name", default="", help="What to call the device (default: its browser's name).")
@located
def pair(output: Output, place: DataDir, name: str) -> None:
    """Show an address and its QR code; the first device that opens it and starts is paired.

    The code in the address works once, for ten minutes, and replaces any earlier one.
    """
    made = DEVICE_PAIR.call_sync(ControlClient(place.folder), name=name)
    if made["warning"]:
        output.note(made["warning"])
    if not output.as_json and sys.stdout.isatty():
        import segno

        picture = io.StringIO()
        segno.make_qr(made["url"], error="m").terminal(picture, compact=True)
        click.echo(picture.getvalue())
    left = duration(round(made["expires_ms"] / 1000 - time.time(), -1))
    lines = [f"Open this on the device within {left}, and press Start:", f"  {made['url']}"]
    output.result(made, lines)


@devices.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("device")
@located
def remove(output: Output, place: DataDir, device: str) -> None:
    """Remove DEVICE, an id or a name. It stops at once, and needs a new code to come back."""

    def remove_stored() -> dict[str, str]:
        from p2pfleet.adapters.store import lock_data_dir
        from p2pfleet.node.tabs.pairing import devices_file

        file = devices_file(home_of(place.folder))
        file.load().without(device)  # locking would create a missing folder
        with lock_data_dir(home_of(place.folder)):
            rest, one = file.load().without(device)
            file.save(rest)
        return {"id": one.id, "name": one.name}

    ask = partial(DEVICE_REMOVE.call_sync, device=device)
    removed = with_or_without_node(place.folder, ask, remove_stored, certain=True)
    output.result({"removed": removed}, [f"{removed['name']} ({removed['id']}) was removed"])
