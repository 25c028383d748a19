"""Describe a testnet's nodes, for ``--json`` and as a table."""

from collections.abc import Sequence
from typing import Any

from p2pfleet.cli.output import table
from p2pfleet.local.cars import car_view
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.local.testnet_file import NodeRecord, ProcessState
from p2pfleet.ports.replies.node import Status
from p2pfleet.system.sessions import is_alive


def node_row(network: LocalNetwork, record: NodeRecord) -> dict[str, Any]:
    """Return one node's record, and what it answers now."""
    here = record.process is not None and is_alive(record.process)
    process = record.process_state(network.folder(record.number))
    answer = network.status(record.number) if process == "running" else None
    return {
        "node": record.number,
        "name": record.label,
        "kind": record.kind,
        "state": _state(process, answer),
        "car": car_view(answer) if answer and record.car else None,
        "alive": process != "stopped",
        "answers": answer is not None,
        "peers": answer["peers"] if answer else None,
        "executed": answer["executed"] if answer else None,
        "liar": record.liar,
        "pid": record.process.pid if record.process is not None and here else None,
        "peer": record.peer,
        "address": next(iter(answer["addresses"]), "") if answer else record.address,
        "data_dir": str(network.folder(record.number)),
        "log": str(network.log(record.number)),
    }


def _state(process: ProcessState, answer: Status | None) -> str:
    """Name the first thing that keeps a node from computing: its process, its car, or its work."""
    if answer is None:
        return "starting" if process == "running" else process
    if (car := car_view(answer)) and car["place"] != "parked":
        return car["place"]
    return answer["state"]["kind"]


def node_table(rows: Sequence[dict[str, Any]]) -> list[str]:
    """Format rows of :func:`node_row`."""
    cells = [
        (
            row["node"], row["kind"], state_text(row), row["peers"], row["executed"], row["liar"],
            row["pid"], row["address"].partition("/p2p/")[0] or None, row["peer"][-8:] or None,
        )
        for row in rows
    ]  # fmt: skip
    headings = ("node", "kind", "state", "peers", "executed", "liar", "process", "address", "peer")
    return table(headings, cells)


def state_text(row: dict[str, Any]) -> str:
    """Return a node's state in words, with its car's place and charge."""
    if not (car := row["car"]):
        return str(row["state"])
    parked = "parked, " if car["place"] == "parked" else ""
    return f"{parked}{row['state']}, {car['charge_pct']} % charged"
