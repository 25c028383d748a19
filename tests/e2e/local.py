"""Real nodes for tests: processes started with the command line, as a person would."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import onnx
import psutil
from onnx import TensorProto, helper, numpy_helper

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.local.fork_server import PROGRAM, ForkedProcess, ForkServer
from p2pfleet.node.signals import Interruptions
from p2pfleet.testnet.netns import enter
from tests.support.waiting import PATIENCE_S, wait_until

COMMAND = list(PROGRAM)
FORKED = ("tests.e2e.careless_publisher", "tests.generation.volunteer")
"""Programs whose patches work although p2pfleet is imported already, as it is in a fork."""


def _as_wrapped(command: Sequence[str]) -> list[str] | None:
    """Rewrite a command for ``forked_commands.py``, if that can run it."""
    words, variables, namespace = list(command), {}, None
    if words[3:4] == [enter.__file__]:
        namespace, variables[enter.MARK], *words = words[4:]
    if words[0] == "env":
        del words[0]
        while "=" in words[0]:
            name, _, variables[name] = words.pop(0).partition("=")
    if any(name.startswith(("PYTHON", "LD_")) for name in variables):
        return None  # they take effect when an interpreter starts
    if words[:2] == [sys.executable, "-m"] and words[2] in FORKED:
        module, arguments = words[2], words[3:]
    elif variables and words[: len(COMMAND)] == COMMAND:
        module, arguments = None, words[len(COMMAND) :]
    else:
        return None
    settings = {"variables": variables, "namespace": namespace, "module": module}
    return [*COMMAND, "--wrapped", json.dumps(settings), *arguments]


class SharedForkServer(ForkServer):
    """Outlives the networks that use it; ``tests/conftest.py`` ends it.

    It also forks commands that ``Host.command`` or ``env`` wraps, and the programs in ``FORKED``.
    """

    def __init__(self, modules: Sequence[str]) -> None:
        super().__init__([*modules, "tests.e2e.forked_commands"])
        self.environments: dict[psutil.Process, dict[str, str]] = {}
        """Those of the wrapped commands. ``/proc`` does not show a fork's environment."""

    @property
    def pid(self) -> int | None:
        return self._process and self._process.pid

    def start(self, command: Sequence[str], output: int, **options: Any) -> Any:
        if (wrapped := _as_wrapped(command)) is None:
            return super().start(command, output, **options)
        process = super().start(wrapped, output, **options)
        with contextlib.suppress(psutil.NoSuchProcess):
            self.environments[psutil.Process(process.pid)] = dict(os.environ)
        return process

    def close(self) -> None:
        pass

    def end(self) -> None:
        super().close()


STARTER = SharedForkServer(
    [f"p2pfleet.cli.jobs.{name}" for name in ("submit", "job", "verify", "credit")]
)


def local_network(directory: Path) -> LocalNetwork:
    """Return a network whose nodes come from ``STARTER``, which saves importing them again."""
    network = LocalNetwork(directory, note=lambda _: None)
    network._starter = STARTER
    return network


def real_priority() -> contextlib.AbstractContextManager[Any]:
    """Leave the sandboxes of nodes that start in the block at the priority that the program sets.

    All other test nodes compute at normal priority (``tests/foreground``).
    """
    return patch.dict(os.environ, P2PFLEET_TEST_REAL_PRIORITY="1")


def p2pfleet(
    *arguments: str | Path, cwd: Path | None = None, timeout_s: float = 180, fresh: bool = False
) -> subprocess.CompletedProcess[str]:
    """Run one command to its end, in a fork that has the program imported already.

    ``fresh`` starts a new interpreter instead, which takes up to three seconds longer. Use it where
    imports, ``PYTHON*`` variables or ``/proc/PID/environ`` matter.
    """
    command = [*COMMAND, *map(str, arguments)]
    if fresh:
        return subprocess.run(
            command, cwd=cwd, capture_output=True, text=True, timeout=timeout_s, check=False
        )
    return run(command, cwd, timeout_s)


def run(
    command: list[str], cwd: Path | None = None, timeout_s: float = 180
) -> subprocess.CompletedProcess[str]:
    """Run a whole command line to its end, in a fork if possible."""
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
        process = STARTER.start(
            command, output.fileno(), errors=errors.fileno(), folder=str(cwd or ".")
        )
        try:
            code = process.wait(timeout_s)
        finally:
            process.kill()
        output.seek(0)
        errors.seek(0)
        return subprocess.CompletedProcess(command, code, output.read(), errors.read())


def document(*arguments: str | Path, cwd: Path | None = None, fresh: bool = False) -> Any:
    """The JSON document of a command that has to succeed."""
    done = p2pfleet(*arguments, "--json", cwd=cwd, fresh=fresh)
    assert done.returncode == 0, f"{arguments}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    return json.loads(done.stdout)


class NodeProcess:
    """One ``p2pfleet`` process with a data folder, that can be killed and started again."""

    def __init__(self, data_dir: Path, *arguments: str | Path) -> None:
        self.data_dir = data_dir
        self.client = ControlClient(data_dir, timeout_s=60)
        self._arguments = [*COMMAND, *map(str, arguments)]
        self._log = data_dir.with_name(data_dir.name + ".log")
        self.process: subprocess.Popen[bytes] | ForkedProcess | None = None

    def start(self) -> None:
        """Start, and wait until it answers."""
        with self._log.open("ab") as log:
            self.process = STARTER.start(self._arguments, log.fileno())

        def up() -> bool:
            assert self.process is not None
            assert self.process.poll() is None, f"the node ended:\n{self.log()[-2000:]}"
            return self.client.alive()

        wait_until(f"{self.data_dir.name} answers", up)

    def log(self) -> str:
        return self._log.read_text(errors="replace")

    def kill(self) -> None:
        """SIGKILL: no chance to tidy up."""
        assert self.process is not None
        self.process.kill()
        self.process.wait(10)

    def stop(self) -> None:
        if self.process is None or self.process.poll() is not None:
            return
        self.process.terminate()
        try:
            self.process.wait(15)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait(10)


class Testnet:
    """A running testnet."""

    __test__ = False

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.network = directory / "network.toml"

    def client(self, number: int) -> ControlClient:
        return ControlClient(self.directory / f"node-{number}", timeout_s=60)

    def kill(self, number: int) -> list[str]:
        """SIGKILL a node; returns the command line that starts it again."""
        process = psutil.Process(self.client(number).call("ping")["pid"])
        command = process.cmdline()
        os.kill(process.pid, signal.SIGKILL)
        wait_until("the killed node is gone", lambda: not runs(process))
        return command


def runs(process: psutil.Process) -> bool:
    """Say whether a process has not ended. A zombie has."""
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@contextlib.contextmanager
def sandboxes_stopped(*clients: ControlClient) -> Iterator[None]:
    """Keep volunteers from computing. Unlike paused ones, they still claim units and keep blobs.

    A node replaces a fork server that leaves an order unanswered for ten seconds.
    """
    nodes = [psutil.Process(one.call("ping")["pid"]) for one in clients if one.alive()]
    sandboxes = [child for node in nodes for child in node.children(recursive=True)]

    def send(number: signal.Signals) -> None:
        for process in sandboxes:
            with contextlib.suppress(psutil.NoSuchProcess):  # the child of an earlier job
                process.send_signal(number)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)


@contextlib.contextmanager
def running_testnet(
    directory: Path, nodes: int, liars: int = 0, fresh: bool = False, trust: Sequence[Path] = ()
) -> Iterator[Testnet]:
    """``nodes`` volunteers while the block runs; afterwards none of their processes is left.

    ``fresh`` starts them with the command ``testnet up``, which has a fork server of its own.
    It gets ``trust`` as ``--trust``.
    """
    if fresh:
        counts = ("--nodes", str(nodes), "--liars", str(liars))
        trusted = (f"--trust={folder}" for folder in trust)
        up = p2pfleet("testnet", "up", *counts, *trusted, "--dir", directory, fresh=True)
        assert up.returncode == 0, up.stderr
    else:
        local_network(directory).up(nodes, liars, Interruptions())
    try:
        yield Testnet(directory)
    finally:
        down = p2pfleet("testnet", "down", "--dir", directory, fresh=fresh)
        assert down.returncode == 0, down.stderr


@contextlib.contextmanager
def node(data_dir: Path, *arguments: str | Path) -> Iterator[NodeProcess]:
    """A node process while the block runs."""
    process = NodeProcess(data_dir, *arguments)
    process.start()
    try:
        yield process
    finally:
        process.stop()


def publisher(data_dir: Path, network: Path) -> contextlib.AbstractContextManager[NodeProcess]:
    """A node that publishes and runs no units."""
    return node(
        data_dir, "run", "--profile", "publisher", "--network", network, "--data-dir", data_dir,
        "--listen", "/ip4/127.0.0.1/tcp/0",
    )  # fmt: skip


def own_jobs(client: ControlClient) -> list[dict[str, Any]]:
    """List a node's own jobs. In a shared network, it may also hear of those of earlier tests."""
    return [job for job in client.call("jobs") if job["own"]]


def finished(client: ControlClient, job: str, patience_s: float = PATIENCE_S) -> dict[str, Any]:
    """The job once it is over."""

    def over() -> Any:
        view = client.call("job", job=job)
        return view if view["state"] != "active" else None

    found: dict[str, Any] = wait_until(f"job {job[:8]} is over", over, patience_s)
    return found


def affine_model(path: Path, layers: int = 1, width: int = 16) -> Path:
    """A model ``y = tanh(...tanh(x W))``; more layers and width take longer. Input x [n, width]."""
    random = np.random.default_rng(3)
    weights = (random.standard_normal((width, width)) / np.sqrt(width)).astype(np.float32)
    nodes = []
    name = "x"
    for layer in range(layers):
        nodes.append(helper.make_node("MatMul", [name, "w"], [f"m{layer}"]))
        nodes.append(helper.make_node("Tanh", [f"m{layer}"], [f"t{layer}"]))
        name = f"t{layer}"
    nodes.append(helper.make_node("Identity", [name], ["y"]))
    graph = helper.make_graph(
        nodes,
        "affine",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["n", width])],
        [helper.make_tensor_value_info("y", TensorProto.FLOAT, ["n", width])],
        [numpy_helper.from_array(weights, "w")],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    onnx.save(model, path)
    return path


def inputs(folder: Path, count: int, rows: int = 2, width: int = 16) -> list[Path]:
    """``count`` input files for :func:`affine_model`."""
    folder.mkdir(exist_ok=True)
    random = np.random.default_rng(11)
    paths = []
    for number in range(count):
        path = folder / f"input-{number:03d}.npz"
        np.savez(path, x=random.standard_normal((rows, width)).astype(np.float32))
        paths.append(path)
    return paths
