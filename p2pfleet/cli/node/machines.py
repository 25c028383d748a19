"""The ``machines`` commands: the status of all of an owner's machines in one table."""

import time
from collections.abc import Sequence

import click

from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, exit_codes, flop, table
from p2pfleet.core.errors import Advice, ExitCode, suggest
from p2pfleet.core.model.amounts import duration
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.metering import WITHOUT_GPU
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.project.transitions import with_or_without_node
from p2pfleet.ports.replies.node import MACHINE_ADD, MACHINES, MachineView, ReportView

JOULES_A_KWH = 3_600_000
_CODES = exit_codes(ExitCode.DAMAGED)


class Listing(click.Group):
    """A group whose default command is ``list``."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert ``list`` if the arguments name no command."""
        if not args or (args[0].startswith("-") and args[0] not in ("-h", "--help")):
            args = ["list", *args]
        return super().parse_args(ctx, args)


@click.group(cls=Listing)
def machines() -> None:
    """Show the status of all your machines in one table.

    A machine reports its status only to the machines added on it. The default command is 'list'.
    """


@machines.command("list", epilog=_CODES)
@located
def list_(output: Output, place: DataDir) -> None:
    """List this machine and the ones you added, and when each was last seen.

    If no node is running here, their last stored reports are shown.
    """
    found = with_or_without_node(place.folder, MACHINES.call_sync, lambda: None)
    if found is None:
        from p2pfleet.adapters.store import MachineFile
        from p2pfleet.node.own_machines import machine_view

        found = [machine_view(one, "unasked") for one in MachineFile(place.folder).load()]
        output.note("No node answers here; showing the last stored reports.")
    totals = _totals(found)
    output.result({"machines": found, "totals": totals}, _lines(found, totals))


@machines.command(epilog=_CODES)
@click.argument("name")
@click.argument("peer")
@located
def add(output: Output, place: DataDir, name: str, peer: str) -> None:
    """Add the machine with peer id PEER under the name NAME.

    Run 'p2pfleet identity show' on that machine to get its peer id. Once added, it can query this
    machine. To see its status here, add this machine there as well.
    """
    me = with_or_without_node(
        place.folder,
        lambda client: MACHINE_ADD.call_sync(client, name=name, peer=peer)["me"],
        lambda: _changed(place, name, peer),
        certain=True,
    )
    output.note(f"If you have not done so yet, run on {name}:  p2pfleet machines add NAME {me}")
    output.result({"added": name, "peer": peer, "me": me}, [f"{name} was added to your machines"])


@machines.command(epilog=_CODES)
@click.argument("name")
@located
def remove(output: Output, place: DataDir, name: str) -> None:
    """Remove NAME and stop reporting this machine's status to it."""
    with_or_without_node(
        place.folder,
        lambda client: client.call("machine_remove", name=name),
        lambda: _changed(place, name, None),
        certain=True,
    )
    output.result({"removed": name}, [f"{name} was removed and can no longer query this machine"])


def _changed(place: DataDir, name: str, peer: str | None) -> str:
    """Add or remove a machine while no node runs, and return this machine's peer id."""
    from p2pfleet.adapters.store import MachineFile, lock_data_dir, peer_of
    from p2pfleet.adapters.store.identity import load_identity
    from p2pfleet.node.own_machines import with_machine, without_machine

    me = peer_of(load_identity(place.folder / "identity.key"))
    with lock_data_dir(place.folder) as folder:
        file = MachineFile(folder)
        known = file.load()
        changed = (
            without_machine(known, name) if peer is None else with_machine(known, name, peer, me)
        )
        file.save(changed)
    return peer_text(me)


def _totals(found: list[MachineView]) -> dict[str, int]:
    reports = [one["report"] for one in found if one["report"] is not None]
    current = [one["report"] for one in found if one["state"] == "here" and one["report"]]
    return {
        "machines": len(found),
        "computing": sum(one["action"] != "pause" for one in current),
        "units": sum(one["units"] for one in reports),
        "credit": sum(one["credit"] for one in reports),
        "energy_j": sum(one["energy_j"] for one in reports),
    }


def _lines(found: list[MachineView], totals: dict[str, int]) -> Sequence[str | Advice]:
    rows = [(one["name"], *_figures(one["report"]), _seen(one), _state(one)) for one in found]
    kwh = f"{totals['energy_j'] / JOULES_A_KWH:.2f}"
    rows.append(("all", totals["units"], flop(totals["credit"]), kwh, "", "", ""))
    headings = ("machine", "units", "credit", "kWh", "version", "seen", "state")
    lines = [*table(headings, rows), WITHOUT_GPU]
    if len(found) == 1:
        return [*lines, "", suggest("Add your other machines: {}", "machines add NAME PEER")]
    return lines


def _figures(report: ReportView | None) -> tuple[object, ...]:
    if report is None:
        return ("",) * 4
    kwh = f"{report['energy_j'] / JOULES_A_KWH:.2f}"
    version = report["software"].removeprefix("p2pfleet/")
    return report["units"], flop(report["credit"]), kwh, version


def _state(one: MachineView) -> str:
    if one["state"] == "silent":
        return "it has not added this machine: run 'p2pfleet machines add' there"
    if one["report"] is None:
        return "not seen yet"
    said = one["report"]["sentence"] or "computing"
    return said if one["state"] == "here" else f"away; last: {said}"


def _seen(one: MachineView) -> str:
    if one["state"] == "here":
        return "now"
    if one["seen_ms"] is None:
        return "never"
    return f"{duration(time.time() - one['seen_ms'] / 1000)} ago"
