"""Publish an example job on a testnet, from a node that the dashboard starts if none runs."""

import os
import subprocess
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.local.cluster import HERE, LOG_FILE, STOP_TIMEOUT_S, LocalNetwork
from p2pfleet.local.fork_server import PROGRAM
from p2pfleet.local.testnet_file import NodeRecord, layout_of
from p2pfleet.node.data_dir import DataDir, check_network, ready_folder
from p2pfleet.ports.replies.jobs import SUBMIT
from p2pfleet.ports.replies.node import STATUS
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.resources import resource_path
from p2pfleet.system import usable_cores
from p2pfleet.system.files import opened
from p2pfleet.system.processes import DETACHED

STEADY: Final = resource_path("testnet", "jobs", "steady")
STEADY_UNITS: Final = 1500
STEADY_UNIT_S: Final = 0.2
QUORUM: Final = 2
LASTS_S: Final = 30.0
"""The job's computing time: enough to disturb it by hand."""
START_S: Final = 120.0
CONNECT_S: Final = 5.0
_LOOK_EVERY_S: Final = 0.1


def example_request(volunteers: Sequence[NodeRecord], cores: int) -> SubmitRequest:
    """Return a job that takes ``volunteers`` about ``LASTS_S`` on a machine with ``cores``."""
    layout = layout_of(node for node in volunteers if not node.liar)  # a liar is soon excluded
    offered = layout.nodes * layout.slots / (STEADY_UNIT_S + layout.slow_s)
    executions = LASTS_S * min(offered, cores / STEADY_UNIT_S)
    units = min(STEADY_UNITS, max(len(volunteers), round(executions / QUORUM)))
    files = SubmitRequest(str(STEADY / "steady.onnx"), (str(STEADY / "steady.npz"),))
    return files.changed(
        name="Matrix products", purpose="keeps a testnet busy", split="0:1",
        units=tuple(range(units)), quorum=QUORUM, tolerance=False, batch=1, own_cores=0,
    )  # fmt: skip


def publish_example(testnet: LocalNetwork, folder: Path, volunteers: Sequence[NodeRecord]) -> str:
    """Publish from the node that runs or starts in ``folder``, and return the job's id."""
    client = ControlClient(folder)
    _wait(client.alive, START_S)
    check_network(DataDir(folder, testnet.network_file), STATUS.call_sync(client)["network"])
    # A node that has just started has nobody to tell, and a liar should not miss the job.
    _wait(lambda: STATUS.call_sync(client)["peers"] >= len(volunteers), CONNECT_S)
    return SUBMIT.call_sync(client, **example_request(volunteers, usable_cores()).params())["job"]


class OwnPublisher:
    """A publisher in the user's data folder, which ends with this process.

    The testnet does not list it, so ``testnet status`` does not miss it afterwards.
    """

    def __init__(self, folder: Path, network_file: Path) -> None:
        self._place = DataDir(folder, network_file)
        self._child: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start it unless a node runs in the folder. Raises :class:`P2pfleetError`."""
        folder = self._place.folder
        client = ControlClient(folder)
        if client.alive():
            return
        self.stop()
        ready_folder(self._place)
        command = [
            *PROGRAM, "testnet", "node", f"--data-dir={folder}", f"--network={self._place.network}",
            "--role=publisher", "--slots=0", f"--listen=/ip4/{HERE.address}/tcp/0", "--while-stdin",
        ]  # fmt: skip
        with opened(folder / LOG_FILE, os.O_WRONLY | os.O_CREAT | os.O_APPEND) as log:
            os.lseek(log, 0, os.SEEK_END)  # a child on Windows does not inherit O_APPEND
            child = self._child = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=log, stderr=log, **DETACHED
            )
        _wait(lambda: child.poll() is not None or client.alive(), START_S)
        if not client.alive():
            raise P2pfleetError("the publisher did not start.", f"See {folder / LOG_FILE}")

    def stop(self) -> None:
        """Stop the node that :meth:`start` started, if any."""
        child, self._child = self._child, None
        if child is not None:
            with suppress(subprocess.TimeoutExpired):
                child.communicate(timeout=STOP_TIMEOUT_S)  # closes its standard input
            child.kill()
            child.wait()


def _wait(done: Callable[[], bool], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while not done() and time.monotonic() < deadline:
        time.sleep(_LOOK_EVERY_S)
