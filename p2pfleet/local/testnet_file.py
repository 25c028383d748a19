"""``testnet.json``: the nodes of a local network, their roles and their processes."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.config.toml_file import write_file
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.system.sessions import ProcessName, is_alive

RECORD_FILE = "testnet.json"
MAX_RECORD_BYTES = 2**20
ASK_TIMEOUT_S = 10.0

Kind = Literal["laptop", "car", "publisher"]
ProcessState = Literal["running", "frozen", "stopped"]


class NodeRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One node: its process (``None`` once stopped), and the peer and address that it reported.

    A ``publisher`` runs no units. ``options`` are those of ``testnet node``, for a restart. A
    ``car`` may follow a ``day``. ``name`` is a description that replaces the default label.
    """

    number: int
    liar: bool
    process: ProcessName | None = None
    peer: str = ""
    address: str = ""
    publisher: bool = False
    options: tuple[str, ...] = ("--slots", "1")
    car: bool = False
    day: bool = False
    name: str = ""

    @property
    def kind(self) -> Kind:
        return "publisher" if self.publisher else "car" if self.car else "laptop"

    @property
    def label(self) -> str:
        """The node's name in every command and page."""
        if self.publisher:
            return "publisher"
        return self.name or f"{'car' if self.car else 'node'} {self.number}"

    @property
    def computes(self) -> bool:
        """Whether it is a volunteer, unlike a publisher or a mere entry point."""
        return not self.publisher and self.option("--slots", "1") != "0"

    def option(self, flag: str, default: str) -> str:
        """Return the value of one of the ``options``."""
        return self.options[self.options.index(flag) + 1] if flag in self.options else default

    def runs_elsewhere(self, folder: Path) -> bool:
        """Whether the node answers in ``folder`` although its id is of another PID namespace."""
        if self.process is None or is_alive(self.process):
            return False
        with suppress(P2pfleetError):
            ping = ControlClient(folder, ASK_TIMEOUT_S).call("ping")
            return isinstance(ping, dict) and ping.get("pid") == self.process.pid
        return False

    def process_state(self, folder: Path) -> ProcessState:
        """Return the state of the process of the node in ``folder``."""
        import psutil

        with suppress(psutil.Error):
            if self.process is not None and is_alive(self.process):
                frozen = psutil.Process(self.process.pid).status() == psutil.STATUS_STOPPED
                return "frozen" if frozen else "running"
        return "running" if self.runs_elsewhere(folder) else "stopped"


class Layout(NamedTuple):
    """The options of ``testnet up`` that a stopped testnet remembers, with their defaults."""

    nodes: int = 5
    liars: int = 0
    cars: int = 0
    day: bool = False
    slots: int = 1
    slow_s: float = 0.0


def layout_of(records: Iterable[NodeRecord]) -> Layout:
    """Return the options that started these nodes; the defaults if there are none."""
    if not (volunteers := [one for one in records if one.computes]):
        return Layout()
    return Layout(
        nodes=len(volunteers),
        liars=sum(one.liar for one in volunteers),
        cars=sum(one.car for one in volunteers),
        day=any(one.day for one in volunteers),
        slots=int(volunteers[0].option("--slots", "1")),
        slow_s=float(volunteers[0].option("--slow", "0")),
    )


def choose_roles(
    nodes: int, liars: int, cars: int, earlier: Sequence[NodeRecord]
) -> tuple[set[int], set[int]]:
    """Return the numbers of the liars and of the cars.

    Nodes keep their ``earlier`` roles where the counts allow, because a reputation stays with the
    key. Otherwise the last nodes lie, and the last honest ones are cars.
    """
    lied = {one.number for one in earlier if one.liar}
    drove = {one.number for one in earlier if one.car}
    last_first = range(nodes - 1, -1, -1)
    lying = set(sorted(last_first, key=lambda one: (one not in lied, one in drove))[:liars])
    driving = set(sorted(last_first, key=lambda one: (one not in drove, one in lying))[:cars])
    return lying, driving


class _Record(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    nodes: tuple[NodeRecord, ...]
    version: int = 1


def save_records(directory: Path, nodes: tuple[NodeRecord, ...]) -> None:
    """Replace the file."""
    text = msgspec.json.format(msgspec.json.encode(_Record(nodes)), indent=1)
    write_file(directory / RECORD_FILE, text.decode("utf-8") + "\n")


def load_records(directory: Path) -> tuple[NodeRecord, ...]:
    """Return the nodes; none without a file. Raises :class:`P2pfleetError`."""
    path = directory / RECORD_FILE
    try:
        with path.open("rb") as stream:
            data = stream.read(MAX_RECORD_BYTES)
        return msgspec.json.decode(data, type=_Record).nodes
    except FileNotFoundError:
        return ()
    except OSError as error:
        raise P2pfleetError(
            f"{path} cannot be read: {error.strerror or error}.", "Check its permissions."
        ) from error
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise P2pfleetError(
            f"{path} is damaged: {error}.",
            "If its nodes are still running, stop them by hand (ps shows 'testnet node'); "
            "then remove the file.",
            ExitCode.DAMAGED,
        ) from error
