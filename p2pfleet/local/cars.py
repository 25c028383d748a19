"""Make a testnet's node a car, move it, and read where it is."""

import time
from pathlib import Path
from typing import Final, TypedDict

import msgspec

from p2pfleet.adapters.telemetry.car_script import Place, Script, first_departure, load_script
from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.config.toml_file import write_file
from p2pfleet.node.data_dir import profile_file
from p2pfleet.ports.replies.node import Status

SCRIPT_FILE: Final = "car.json"
_SOURCE: Final = f"""
[[telemetry]]
kind = "scripted"
file = "{SCRIPT_FILE}"
network_file = "../{NETWORK_FILE}"
"""


class CarView(TypedDict):
    place: Place
    charge_pct: int


def set_up_car(folder: Path, day_index: int | None) -> None:
    """Give a node the vehicle profile and a parked car. A car keeps its edited settings.

    With ``day_index`` it follows that day, once :func:`begin_day` is called.
    """
    if not ((folder / SCRIPT_FILE).exists() and (folder / NODE_FILE).exists()):
        write_file(folder / NODE_FILE, profile_file("vehicle").read_text("utf-8") + _SOURCE)
    _save(folder, Script(None if day_index is None else first_departure(day_index)))


def remove_car(folder: Path) -> None:
    """Undo :func:`set_up_car`, if the node was a car."""
    if (folder / SCRIPT_FILE).exists():
        (folder / NODE_FILE).unlink(missing_ok=True)
        (folder / SCRIPT_FILE).unlink()


def begin_day(folder: Path, now_s: float) -> None:
    """Make ``now_s`` the dawn of a car's first day."""
    _save(folder, msgspec.structs.replace(script_of(folder), began_s=now_s))


def send_car(folder: Path, place: Place) -> None:
    """Order a car to a place. Its node notices within a tenth of a second."""
    _save(folder, msgspec.structs.replace(script_of(folder), order=place, ordered_s=time.time()))


def script_of(folder: Path) -> Script:
    """Return a car's script. Raises :class:`P2pfleetError`."""
    return load_script(folder / SCRIPT_FILE)


def car_view(status: Status) -> CarView | None:
    """Return what a node's energy policy knows of its car; ``None`` without one."""
    read = {name: one["value"] for name, one in status["readings"].items()}
    if not {"is_moving", "is_on_wifi", "state_of_charge_pct"} <= read.keys():
        return None
    stationary: Place = "parked" if read["is_on_wifi"] else "away"
    place: Place = "driving" if read["is_moving"] else stationary
    return {"place": place, "charge_pct": round(read["state_of_charge_pct"])}


def _save(folder: Path, script: Script) -> None:
    write_file(folder / SCRIPT_FILE, msgspec.json.encode(script).decode() + "\n")
