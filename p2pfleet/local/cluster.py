"""Start and stop a test network of real node processes on this machine.

``DIR/network.toml`` defines the network and ``DIR/node-N/`` holds node N's data and log.
``DIR/testnet.json`` lists the processes. It is rewritten after each start, so ``down`` finds them
all even if the starting command dies.
"""

from __future__ import annotations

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
from p2pfleet.config.toml_file import write_file
from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.local.fork_server import PROGRAM, ForkedProcess, ForkServer
from p2pfleet.node.data_dir import DataDir, join_network, make_folder
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.signals import Interruptions
from p2pfleet.ports.replies.node import STATUS, Status
from p2pfleet.system import usable_cores, usable_memory
from p2pfleet.system.console import quote
from p2pfleet.system.files import open_file, opened, try_lock
from p2pfleet.system.sessions import (
    ProcessName,
    is_alive,
    name_process,
    signal_session,
    stop_processes,
    wait_for,
)
from p2pfleet.system.signals import GRACEFUL, KILL, THAW
from p2pfleet.system.sockets import allow_restart

RECORD_FILE = "testnet.json"
LOG_FILE = "node.log"
MAX_NODES = 200
MAX_RECORD_BYTES = 2**20
PEERS_WANTED = 4
BEGIN_AT_ONCE = 6 * usable_cores()
STOP_TIMEOUT_S = 10.0
_LOOK_EVERY_S = 0.2
_LOOK_S_A_NODE = 0.02
_ASK_TIMEOUT_S = 10.0
_TAIL_LINES = 8
_TAIL_BYTES = 8192

Note = Callable[[str], None]


class NodeRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One node: its process (``None`` once stopped), and the peer and address that it reported.

    A ``publisher`` runs no units. ``options`` are those of ``testnet node``, for a restart.
    """

    number: int
    liar: bool
    process: ProcessName | None = None
    peer: str = ""
    address: str = ""
    publisher: bool = False
    options: tuple[str, ...] = ("--slots", "1")

    def runs_elsewhere(self, folder: Path) -> bool:
        """Whether the node answers in ``folder`` although its id is of another PID namespace."""
        if self.process is None or is_alive(self.process):
            return False
        with suppress(P2pfleetError):
            ping = ControlClient(folder, _ASK_TIMEOUT_S).call("ping")
            return isinstance(ping, dict) and ping.get("pid") == self.process.pid
        return False


@dataclass(frozen=True)
class Seat:
    """Where a node runs: its address, its port (0: any), and a wrapper for its command line."""

    address: str = "127.0.0.1"
    port: int = 0
    command: Callable[[Sequence[str]], list[str]] = list


HERE = Seat()


class _Record(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    nodes: tuple[NodeRecord, ...]
    version: int = 1


class LocalNetwork:
    """The network in ``directory``. One command at a time starts or stops nodes there."""

    def __init__(self, directory: Path, note: Note) -> None:
        self.directory = directory.expanduser().absolute()
        self._note = note
        self._starter = ForkServer()
        self._abandoned = threading.Event()
        self._children: dict[int, subprocess.Popen[bytes] | ForkedProcess] = {}
        self._commands: dict[int, list[str]] = {}
        self.nodes: tuple[NodeRecord, ...] = self._load()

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
        slow_s: float = 0.0,
        foreground: bool = False,
        publisher: bool = False,
        only_for: Sequence[DataDir] = (),
    ) -> None:
        """Start ``nodes`` volunteers, the last ``liars`` lying, and wait until each has ``peers``.

        Node 0 is also the bootstrap node. An earlier network in the folder keeps its name and
        identities. ``while_we_live`` ends the nodes with this process, however it ends. ``seats``
        places them elsewhere than on loopback. ``slow_s`` is added to each unit's time.
        ``foreground`` runs units at normal priority, for a user who waits for them. ``publisher``
        makes node 0 a publisher instead: only it must see all others, and they link its models
        instead of downloading them. The volunteers trust that publisher, or those whose data
        folders are ``only_for``, so their jobs run natively on every system. On any error, all
        started nodes are stopped.
        """
        seats = seats or (HERE,) * nodes
        with self._locked():
            self.nodes = self._load()
            if any(node.process is not None and is_alive(node.process) for node in self.nodes):
                raise P2pfleetError(
                    f"a testnet is already running in {self.directory}.",
                    f"Stop it first: p2pfleet testnet down --dir {quote(self.directory)}",
                )
            parameters, port = self._earlier()
            save_network(self.network_file, NetworkFile(parameters))
            self.nodes = self.nodes[:0]
            try:
                first = seats[0] if seats[0].port else replace(seats[0], port=port)
                options = ["--slots", str(slots), *(["--while-stdin"] if while_we_live else [])]
                options += ["--slow", str(slow_s)] if slow_s else []
                if foreground:
                    # Nobody can edit these nodes' settings for a large model.
                    share_mb = (
                        usable_memory().available * 3 // 4 // (nodes * max(1, slots) + 1) >> 20
                    )
                    options += ["--foreground", "--memory-mb", str(share_mb)]
                options += ["--beside", str(self.folder(0))] if publisher else []
                for trusted in [self.folder(0)] if publisher else [one.folder for one in only_for]:
                    make_folder(trusted)
                    options += ["--only-for", peer_text(folder_key(trusted).peer)]
                records = [
                    NodeRecord(number, number >= nodes - liars, options=tuple(options))
                    for number in range(nodes)
                ]
                self._start(_publisher(0) if publisher else records[0], first, interruptions)
                self._wait_until_up(1, 0, time.monotonic() + 120)
                bootstrap = tuple(node.address for node in self.nodes)
                save_network(self.network_file, NetworkFile(parameters, bootstrap))
                deadline = time.monotonic() + 120 + 15 * nodes
                for record in records[1:]:
                    self._start(record, seats[record.number], interruptions)
                    self._wait_until_few_begin(deadline)
                self._wait_until_up(nodes, min(nodes - 1, 1 if publisher else peers), deadline)
                while publisher and time.monotonic() < deadline:
                    if self._is_ready(0, nodes - 1):
                        break
                    self._pause()
            except BaseException:
                with interruptions.held():
                    self._stop()
                raise

    def set_up_alone(self) -> None:
        """Make node 0's folder that of a network without other nodes, and start nothing."""
        network = NetworkFile(self._earlier()[0])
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

    def _earlier(self) -> tuple[NetworkParameters, int]:
        """Return the parameters and node 0's port, reusing those of an earlier network."""
        if not self.network_file.exists():
            return NetworkParameters(f"testnet-{secrets.token_hex(4)}", testnet=True), 0
        network = load_network(self.network_file)
        if not network.parameters.testnet:
            raise usage_error(
                f"{self.network_file} belongs to another network, so no testnet is started there.",
                "Choose another --dir.",
            )
        port = 0
        for address in network.bootstrap[:1]:
            with suppress(ValueError, IndexError):
                port = int(address.split("/")[4])
        # Publishers remember the bootstrap address, so it should stay if it can.
        return network.parameters, port if port and _is_free(port) else 0

    def _start(self, record: NodeRecord, seat: Seat, interruptions: Interruptions) -> None:
        make_folder(self.folder(record.number))
        self._commands[record.number] = seat.command(self._command(record))
        self._spawn(record, f"/ip4/{seat.address}/tcp/{seat.port}", interruptions)

    def _command(self, record: NodeRecord) -> list[str]:
        command = [
            *PROGRAM, "testnet", "node",
            "--data-dir", str(self.folder(record.number)), "--network", str(self.network_file),
            "--role", "publisher" if record.publisher else "volunteer", *record.options,
        ]  # fmt: skip
        command += ["--role", "bootstrap"] if record.number == 0 else []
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
                self._save()
        finally:
            os.close(log)

    def _wait_until_few_begin(self, deadline: float) -> None:
        """Wait until fewer than ``BEGIN_AT_ONCE`` nodes are starting.

        A start takes a second or more of one core, so a hundred at once would time out.
        """
        while time.monotonic() < deadline:
            begin = [node for node in self.nodes if not node.peer]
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
        for node in nodes:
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
            self._save()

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

    def restart(self, number: int, interruptions: Interruptions) -> None:
        """Kill a node if it runs, and start it again at its address."""
        with self._locked():
            self.reload()
            record = self.nodes[number]
            if number not in self._commands:  # another process started it
                if not record.address.startswith(f"/ip4/{HERE.address}/"):
                    raise usage_error(
                        f"node {number} does not run on the loopback device.",
                        "Only the scenario that started it can restart it.",
                    )
                self._commands[number] = self._command(record)
            self.signal(number, KILL)
            stop_processes([] if record.process is None else [record.process], STOP_TIMEOUT_S)
            if (child := self._children.get(number)) is not None:
                child.wait(STOP_TIMEOUT_S)
                if child.stdin is not None:
                    child.stdin.close()
            self._spawn(record, record.address.partition("/p2p/")[0], interruptions)

    def reload(self) -> None:
        """Read the list of nodes again; another command may have changed it."""
        self.nodes = self._load()

    # ---- status and down -----------------------------------------------------------------

    def status(self, number: int) -> Status | None:
        """Return a node's status, or ``None`` if it does not answer."""
        reply = self.ask(number, STATUS.name)
        return None if reply is None else STATUS.decode(reply)

    def ask(self, number: int, method: str, **params: Any) -> object:
        """Call a node's control method; return ``None`` on an error or without an answer."""
        try:
            return ControlClient(self.folder(number), _ASK_TIMEOUT_S).call(method, **params)
        except P2pfleetError:
            return None

    def down(self, interruptions: Interruptions) -> int:
        """Stop all running nodes, and return their number. Idempotent."""
        if not (self.directory / RECORD_FILE).exists():
            return 0
        with self._locked(), interruptions.held():
            self.nodes = self._load()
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
        self._save()
        return len(running)

    # ---- the record ----------------------------------------------------------------------

    def _save(self) -> None:
        text = msgspec.json.format(msgspec.json.encode(_Record(self.nodes)), indent=1)
        write_file(self.directory / RECORD_FILE, text.decode("utf-8") + "\n")

    def _load(self) -> tuple[NodeRecord, ...]:
        path = self.directory / RECORD_FILE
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
            if any(node.runs_elsewhere(self.folder(node.number)) for node in self._load()):
                raise P2pfleetError(
                    f"the testnet in {self.directory} runs in another container or PID namespace.",
                    "Run this command there.",
                )
            yield


def _publisher(number: int) -> NodeRecord:
    return NodeRecord(number, False, publisher=True, options=("--slots", "0", "--while-stdin"))


def _is_free(port: int) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        allow_restart(probe)
        try:
            probe.bind(("127.0.0.1", port))
        except (OSError, OverflowError):
            return False
    return True
