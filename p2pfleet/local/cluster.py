"""Start and stop a test network of real node processes on this machine.

``DIR/network.toml`` defines the network and ``DIR/node-N/`` holds node N's data and log.
``DIR/testnet.json`` lists the processes. It is rewritten after each start, so ``down`` finds them
all even if the starting command dies.
"""

import itertools
import os
import secrets
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.config.network_file import NETWORK_FILE, load_network, save_network
from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.local.cars import begin_day, remove_car, send_car, set_up_car
from p2pfleet.local.fork_server import PROGRAM, ForkedProcess, ForkServer
from p2pfleet.local.identities import create_descending_identities
from p2pfleet.local.testnet_file import (
    ASK_TIMEOUT_S,
    RECORD_FILE,
    NodeRecord,
    choose_roles,
    load_records,
    save_records,
)
from p2pfleet.node.data_dir import DataDir, join_network, make_folder
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.signals import Interruptions
from p2pfleet.ports.replies.node import STATUS, Status
from p2pfleet.system import usable_cores, usable_memory
from p2pfleet.system.console import quote
from p2pfleet.system.files import open_file, opened, try_lock
from p2pfleet.system.sessions import (
    is_alive,
    name_process,
    signal_session,
    stop_processes,
    wait_for,
)
from p2pfleet.system.signals import GRACEFUL, KILL, THAW
from p2pfleet.system.sockets import allow_restart

LOG_FILE = "node.log"
MAX_NODES = 200
PEERS_WANTED = 4
ENTRY_POINTS = 3
"""Enough that a newcomer needs no particular node, and few enough that it needs the DHT."""
BEGIN_AT_ONCE = 6 * usable_cores()
STOP_TIMEOUT_S = 10.0
_LOOK_EVERY_S = 0.2
_LOOK_S_A_NODE = 0.02
_TAIL_LINES = 8
_TAIL_BYTES = 8192

Note = Callable[[str], None]


@dataclass(frozen=True)
class Seat:
    """Where a node runs: its address, its port (0: any), and a wrapper for its command line."""

    address: str = "127.0.0.1"
    port: int = 0
    command: Callable[[Sequence[str]], list[str]] = list


HERE = Seat()


class LocalNetwork:
    """The network in ``directory``. One command at a time starts or stops nodes there."""

    def __init__(self, directory: Path, note: Note) -> None:
        self.directory = directory.expanduser().absolute()
        self._note = note
        self._starter = ForkServer()
        self._abandoned = threading.Event()
        self._children: dict[int, subprocess.Popen[bytes] | ForkedProcess] = {}
        self._commands: dict[int, list[str]] = {}
        self.nodes = load_records(self.directory)

    @property
    def network_file(self) -> Path:
        return self.directory / NETWORK_FILE

    def folder(self, number: int) -> Path:
        """The data folder of a node."""
        return self.directory / f"node-{number}"

    def log(self, number: int) -> Path:
        return self.folder(number) / LOG_FILE

    # ---- up ------------------------------------------------------------------------------

    def up(
        self,
        nodes: int,
        liars: int,
        interruptions: Interruptions,
        *,
        slots: int = 1,
        while_we_live: bool = False,
        seats: Sequence[Seat] = (),
        peers: int = PEERS_WANTED,
        slow_s: float | Sequence[float] = 0.0,
        foreground: bool = False,
        publisher: bool = False,
        only_for: Sequence[DataDir] = (),
        cars: int = 0,
        day: bool = False,
        names: Sequence[str] = (),
        entry_points: int = 1,
        entry_only: bool = False,
        ordered_ids: bool = False,
    ) -> None:
        """Start ``nodes`` volunteers, and wait until each has ``peers``.

        The nodes start with node 0's address alone, and discover each other. An earlier network in
        the folder keeps its name and identities. On any error, all started nodes are stopped.

        Args:
            nodes: The number of volunteers, including liars and cars.
            liars: How many vote for wrong outputs; :func:`choose_roles` says which.
            interruptions: Held off while a process starts or stops.
            slots: The units that each node runs at once.
            while_we_live: End the nodes with this process, however it ends.
            seats: Places for the nodes other than loopback.
            peers: The connections to wait for at each node.
            slow_s: Added to each unit's time; one value, or one for each node.
            foreground: Run units at normal priority, for a user who waits for them.
            publisher: Make node 0 a publisher instead. Only it must see all others, and they trust
                it and link its models instead of downloading them.
            only_for: The data folders of trusted publishers, whose jobs run natively everywhere.
            cars: How many have the vehicle profile and a scripted car, which starts parked.
            day: The cars follow a day, from :meth:`begin_day` on.
            names: A description of each node, in place of its default label.
            entry_points: How many nodes the network file lists in the end.
            entry_only: Node 0 is no volunteer: it only introduces peers and relays for them.
            ordered_ids: Make each new node dial those before it, instead of a random share.
        """
        seats = seats or (HERE,) * nodes
        with self._locked():
            self.reload()
            if any(node.process is not None and is_alive(node.process) for node in self.nodes):
                raise P2pfleetError(
                    f"a testnet is already running in {self.directory}.",
                    f"Stop it first: p2pfleet testnet down --dir {quote(self.directory)}",
                )
            parameters, ports, earlier = self._parameters(), self._earlier_ports(), self.nodes
            save_network(self.network_file, NetworkFile(parameters))
            self.nodes = tuple(msgspec.structs.replace(one, process=None) for one in earlier)
            try:
                shared = self._trust_options(publisher, only_for)
                shared += ["--while-stdin"] if while_we_live else []
                shared += _foreground_options(nodes * max(1, slots)) if foreground else []
                delays = slow_s if isinstance(slow_s, Sequence) else [slow_s] * nodes
                lying, driving = choose_roles(nodes, liars, cars, earlier)
                records = [
                    NodeRecord(
                        number,
                        number in lying,
                        options=_options(0 if entry_only and not number else slots, delay, shared),
                        car=number in driving,
                        day=day and number in driving,
                        name=names[number] if names else "",
                    )
                    for number, delay in enumerate(delays)
                ]
                self.nodes = (_publisher(0) if publisher else records[0], *records[1:])
                self._set_up_cars()
                if ordered_ids:
                    create_descending_identities(map(self.folder, range(nodes)))
                places = [_at(seats[number], ports.get(number)) for number in range(nodes)]
                self._start_all(parameters, places, peers, interruptions)
                self._list_entry_points(parameters, entry_points)
            except BaseException:
                with interruptions.held():
                    self._stop()
                raise

    def _trust_options(self, publisher: bool, only_for: Sequence[DataDir]) -> list[str]:
        options = ["--beside", str(self.folder(0))] if publisher else []
        for trusted in [self.folder(0)] if publisher else [one.folder for one in only_for]:
            make_folder(trusted)
            options += ["--only-for", peer_text(folder_key(trusted).peer)]
        return options

    def _start_all(
        self,
        parameters: NetworkParameters,
        seats: Sequence[Seat],
        peers: int,
        interruptions: Interruptions,
    ) -> None:
        """Start node 0, then the others with its address, and wait until they are connected."""
        (first, *others), nodes = self.nodes, len(self.nodes)
        self._start(first, seats[0], interruptions)
        self._wait_until_up(1, 0, time.monotonic() + 120)
        self._list_entry_points(parameters, 1)
        deadline = time.monotonic() + 120 + 15 * nodes
        for record in others:
            self._start(record, seats[record.number], interruptions)
            self._wait_until_few_begin(deadline)
        self._wait_until_up(nodes, min(nodes - 1, 1 if first.publisher else peers), deadline)
        while first.publisher and time.monotonic() < deadline and not self._is_ready(0, nodes - 1):
            self._pause()

    def set_up_alone(self) -> None:
        """Make node 0's folder that of a network without other nodes, and start nothing."""
        network = NetworkFile(self._parameters())
        save_network(self.network_file, network)
        join_network(self.folder(0), network)

    def abandon(self) -> None:
        """Make an :meth:`up` in another thread fail soon."""
        self._abandoned.set()

    def _pause(self) -> None:
        if self._abandoned.wait(min(_LOOK_EVERY_S, _LOOK_S_A_NODE * len(self.nodes))):
            raise P2pfleetError("the local network is no longer needed.")

    def add_publisher(self, interruptions: Interruptions, seat: Seat = HERE) -> int:
        """Start a publisher node that ends with this process, and return its number."""
        number = len(self.nodes)
        with self._locked():
            self._start(_publisher(number), seat, interruptions)
            self._wait_until_up(number + 1, 0, time.monotonic() + 120)
        return number

    def _parameters(self) -> NetworkParameters:
        """Return the parameters of the earlier network in the folder, or new ones."""
        if not self.network_file.exists():
            return NetworkParameters(f"testnet-{secrets.token_hex(4)}", testnet=True)
        network = load_network(self.network_file)
        if not network.parameters.testnet:
            raise usage_error(
                f"{self.network_file} belongs to another network, so no testnet is started there.",
                "Choose another --dir.",
            )
        return network.parameters

    def _earlier_ports(self) -> dict[int, int]:
        """Return the port of each earlier entry point by number, since publishers remember them."""
        listed = load_network(self.network_file).bootstrap if self.network_file.exists() else ()
        return {
            node.number: int(node.address.split("/")[4])
            for node in self.nodes
            if node.address in listed
        }

    def _list_entry_points(self, parameters: NetworkParameters, most: int) -> None:
        """Write the network file. Cars come last, because a drive changes their address."""
        up = sorted((node for node in self.nodes if node.address), key=lambda node: node.car)
        addresses = tuple(node.address for node in up[:most])
        save_network(self.network_file, NetworkFile(parameters, addresses))

    def _set_up_cars(self) -> None:
        index = itertools.count()
        for node in self.nodes:
            make_folder(folder := self.folder(node.number))
            if node.car:
                set_up_car(folder, next(index) if node.day else None)
            else:
                remove_car(folder)

    def _start(self, record: NodeRecord, seat: Seat, interruptions: Interruptions) -> None:
        make_folder(self.folder(record.number))
        self._commands[record.number] = seat.command(self._command(record))
        self._spawn(record, f"/ip4/{seat.address}/tcp/{seat.port}", interruptions)

    def _command(self, record: NodeRecord) -> list[str]:
        command = [
            *PROGRAM, "testnet", "node",
            "--data-dir", str(self.folder(record.number)), "--network", str(self.network_file),
            *record.options,
        ]  # fmt: skip
        command += ["--role", "publisher"] if record.publisher else []
        command += ["--role", "volunteer"] if record.computes else []
        command += ["--role", "bootstrap"] if record.number == 0 else []
        command += ["--name", record.name] if record.name else []
        return command + (["--liar"] if record.liar else [])

    def _spawn(self, record: NodeRecord, listen: str, interruptions: Interruptions) -> None:
        """Start a node's process, and record it in ``testnet.json``."""
        number = record.number
        command = [*self._commands[number], "--listen", listen]
        log = open_file(self.log(number), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.lseek(log, 0, os.SEEK_END)  # a child on Windows does not inherit O_APPEND
        try:
            with interruptions.held():
                child = self._starter.start(command, log, bound="--while-stdin" in command)
                self._children[number] = child
                started = msgspec.structs.replace(record, process=name_process(child.pid))
                others = [node for node in self.nodes if node.number != number]
                self.nodes = tuple(sorted([*others, started], key=lambda node: node.number))
                save_records(self.directory, self.nodes)
        finally:
            os.close(log)

    def _wait_until_few_begin(self, deadline: float) -> None:
        """Wait until fewer than ``BEGIN_AT_ONCE`` nodes are starting.

        A start takes a second or more of one core, so a hundred at once would time out.
        """
        while time.monotonic() < deadline:
            begin = [node for node in self.nodes if node.process and not node.peer]
            if len(begin) < BEGIN_AT_ONCE:
                return
            self._pause()
            self._ask_how(begin)

    def _wait_until_up(self, nodes: int, peers: int, deadline: float) -> None:
        """Wait until all ``nodes`` answer and each sees ``peers`` others."""
        told = ""
        while True:
            seen = self._ask_how(self.nodes)
            ready = sum(others >= peers for others in seen)
            if ready == nodes:
                return
            text = f"{len(seen)} of {nodes} nodes are up, {ready} connected"
            if nodes > 1 and text != told:
                self._note(text)
                told = text
            if time.monotonic() >= deadline:
                late = next(
                    node.number for node in self.nodes if not self._is_ready(node.number, peers)
                )
                raise P2pfleetError(
                    f"{nodes - ready} of {nodes} nodes did not get ready in time; "
                    f"the log of node {late} ends:\n{self._tail(late)}\n",
                    f"See {self.log(late)}, or try fewer nodes: this machine may be too busy.",
                )
            self._pause()

    def _ask_how(self, nodes: Sequence[NodeRecord]) -> list[int]:
        """Record the identity and address of each node that answers; return their peer counts."""
        seen = []
        for node in (one for one in nodes if one.process):
            self._check_runs(node)
            if (status := self.status(node.number)) is not None:
                self._learn(node.number, status)
                seen.append(status["peers"])
        return seen

    def _is_ready(self, number: int, peers: int) -> bool:
        status = self.status(number)
        return status is not None and status["peers"] >= peers

    def _check_runs(self, node: NodeRecord) -> None:
        child = self._children.get(node.number)
        code = child.poll() if child is not None else None
        if code is None:
            return
        how = f"signal {-code}" if code < 0 else f"exit code {code}"
        raise P2pfleetError(
            f"node {node.number} ended at its start ({how}); its log ends:\n"
            f"{self._tail(node.number)}\n",
            f"The whole log: {self.log(node.number)}",
        )

    def _learn(self, number: int, status: Status) -> None:
        """Record a node's identity and address, once it has an address."""
        addresses = status["addresses"]
        updated = tuple(
            msgspec.structs.replace(node, peer=status["peer"], address=addresses[0])
            if node.number == number and addresses
            else node
            for node in self.nodes
        )
        if updated != self.nodes:
            self.nodes = updated
            save_records(self.directory, self.nodes)

    def _tail(self, number: int) -> str:
        try:
            with self.log(number).open("rb") as stream:
                stream.seek(max(0, os.fstat(stream.fileno()).st_size - _TAIL_BYTES))
                text = stream.read(_TAIL_BYTES).decode("utf-8", "replace")
        except OSError as error:
            return f"    (cannot be read: {error.strerror or error})"
        lines = text.splitlines()[-_TAIL_LINES:]
        return "\n".join(f"    {line}" for line in lines) or "    (it is empty)"

    # ---- faults --------------------------------------------------------------------------

    def signal(self, number: int, what: int) -> None:
        """Signal a node's process and its descendants, unless it has exited."""
        process = self.nodes[number].process
        if process is not None:
            signal_session(process, what)

    def kill(self, number: int) -> None:
        """Kill a node if it runs, and wait for its end."""
        self.signal(number, KILL)
        process = self.nodes[number].process
        stop_processes([] if process is None else [process], STOP_TIMEOUT_S)

    def restart(self, number: int, interruptions: Interruptions) -> None:
        """Kill a node if it runs, and start it again at its address."""
        with self._locked():
            self.reload()
            record = self.nodes[number]
            if number not in self._commands:  # another process started it
                if record.address and not record.address.startswith(f"/ip4/{HERE.address}/"):
                    raise usage_error(
                        f"node {number} does not run on the loopback device.",
                        "Only the scenario that started it can restart it.",
                    )
                self._commands[number] = self._command(record)
            self.kill(number)
            if (child := self._children.get(number)) is not None:
                child.wait(STOP_TIMEOUT_S)
                if child.stdin is not None:
                    child.stdin.close()
            listen = record.address.partition("/p2p/")[0] or f"/ip4/{HERE.address}/tcp/0"
            self._spawn(record, listen, interruptions)

    def begin_day(self) -> None:
        """Start the day of the cars that follow one."""
        now_s = time.time()
        for node in self.nodes:
            if node.day:
                begin_day(self.folder(node.number), now_s)

    def drive(self, number: int) -> None:
        """Make a car drive off, and return at once. Raises :class:`P2pfleetError`."""
        send_car(self._car_folder(number), "driving")

    def park(self, number: int) -> None:
        """Bring a car home, and return at once. Raises :class:`P2pfleetError`."""
        send_car(self._car_folder(number), "parked")

    def _car_folder(self, number: int) -> Path:
        if self.node(number).car:
            return self.folder(number)
        numbers = ", ".join(str(node.number) for node in self.nodes if node.car)
        raise usage_error(
            f"node {number} is not a car.",
            f"Choose one of the cars: {numbers}."
            if numbers
            else "This testnet has none. Stop it, and start it again with --cars 3.",
        )

    def node(self, number: int) -> NodeRecord:
        """Return a node's record. Raises :class:`P2pfleetError` if there is no such node."""
        if not self.nodes:
            raise P2pfleetError(
                f"there is no testnet in {self.directory}.",
                f"Start one: p2pfleet testnet up --dir {quote(self.directory)}",
                ExitCode.NO_NODE,
            )
        if not 0 <= number < len(self.nodes):
            raise usage_error(
                f"there is no node {number}.", f"The nodes are 0 to {len(self.nodes) - 1}."
            )
        return self.nodes[number]

    def reload(self) -> None:
        """Read the list of nodes again; another command may have changed it."""
        self.nodes = load_records(self.directory)

    # ---- status and down -----------------------------------------------------------------

    def status(self, number: int) -> Status | None:
        """Return a node's status, or ``None`` if it does not answer."""
        reply = self.ask(number, STATUS.name)
        return None if reply is None else STATUS.decode(reply)

    def ask(self, number: int, method: str, **params: Any) -> object:
        """Call a node's control method; return ``None`` on an error or without an answer."""
        try:
            return ControlClient(self.folder(number), ASK_TIMEOUT_S).call(method, **params)
        except P2pfleetError:
            return None

    def down(self, interruptions: Interruptions) -> int:
        """Stop all running nodes, and return their number. Idempotent."""
        if not (self.directory / RECORD_FILE).exists():
            return 0
        with self._locked(), interruptions.held():
            self.reload()
            return self._stop()

    def _stop(self) -> int:
        running = [
            node.process
            for node in self.nodes
            if node.process is not None and is_alive(node.process)
        ]
        for process in running:
            signal_session(process, THAW)  # a frozen process cannot exit
        if not GRACEFUL:
            for node in self.nodes:
                if node.process in running:
                    self.ask(node.number, "stop")
            wait_for(running, STOP_TIMEOUT_S)
        stop_processes(running, STOP_TIMEOUT_S, self._note)
        for child in self._children.values():
            if child.stdin is not None:
                child.stdin.close()
            with suppress(subprocess.TimeoutExpired):
                child.wait(STOP_TIMEOUT_S)
        self._children.clear()
        self._starter.close()
        self.nodes = tuple(msgspec.structs.replace(node, process=None) for node in self.nodes)
        save_records(self.directory, self.nodes)
        return len(running)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        make_folder(self.directory)
        with opened(self.directory / "testnet.lock", os.O_RDWR | os.O_CREAT) as descriptor:
            try:
                try_lock(descriptor)
            except BlockingIOError as error:
                raise P2pfleetError(
                    f"another command is starting or stopping the testnet in {self.directory}.",
                    "Wait for it, or stop it.",
                ) from error
            recorded = load_records(self.directory)
            if any(node.runs_elsewhere(self.folder(node.number)) for node in recorded):
                raise P2pfleetError(
                    f"the testnet in {self.directory} runs in another container or PID namespace.",
                    "Run this command there.",
                )
            yield


def _publisher(number: int) -> NodeRecord:
    return NodeRecord(number, False, publisher=True, options=("--slots", "0", "--while-stdin"))


def _options(slots: int, slow_s: float, shared: Sequence[str]) -> tuple[str, ...]:
    return ("--slots", str(slots), *shared, *(("--slow", str(slow_s)) if slow_s else ()))


def _foreground_options(all_slots: int) -> list[str]:
    # Nobody can edit these nodes' settings for a large model.
    share_mb = usable_memory().available * 3 // 4 // (all_slots + 1) >> 20
    return ["--foreground", "--memory-mb", str(share_mb)]


def _at(seat: Seat, earlier_port: int | None) -> Seat:
    """Return ``seat`` with its node's earlier port, unless it has a port or that one is taken."""
    if seat.port or not earlier_port or not _is_free(earlier_port):
        return seat
    return replace(seat, port=earlier_port)


def _is_free(port: int) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        allow_restart(probe)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError, OverflowError:
            return False
    return True
