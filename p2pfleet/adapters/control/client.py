"""Blocking client of the control socket; needs no event loop."""

import socket
from pathlib import Path
from typing import Any

import msgspec

from p2pfleet.adapters.control.socket_path import MAX_LINE_BYTES, SOCKET_NAME
from p2pfleet.core.errors import (
    WHERE_TO_REPORT,
    Advice,
    ExitCode,
    P2pfleetError,
    suggest,
    usage_error,
    uses_keywords,
)
from p2pfleet.installation.build import described
from p2pfleet.system import channel
from p2pfleet.system.clocks import awake_s
from p2pfleet.system.console import quote
from p2pfleet.system.lock_holder import holder_of, live_holder, may_be_held

CALL_S = 600.0
SILENCE_S = 2.0
PING_S = 20.0
DISK_WAIT_S = 10.0
"""How long an owner's command waits for a node whose disk takes no writes. Jobs wait longer."""
STABLE_METHODS = (
    "bans",
    "choose",
    "credit",
    "energy",
    "finish",
    "machine_add",
    "machine_remove",
    "machines",
    "members",
    "pause",
    "peers",
    "ping",
    "reload_network",
    "reputation",
    "resume",
    "status",
    "stop",
    "unban",
    "work",
)
"""Methods that keep their meaning, so an owner can control a node before upgrading it.
Their replies may gain fields. Any other method is sent only to a node of this build."""
_OWNERS_METHODS = (*STABLE_METHODS, "configure", "project_ban", "project_unban", "share")
RESTART = (
    "Restart the node with this installation: stop 'p2pfleet run' and start it again, or restart "
    "its service."
)
JUST_STARTED = "If you have just started a node, try again in a few seconds."
"""A node leaves no trace in its folder until Python has loaded the program."""


def start_advice(options: str = "") -> Advice:
    """Return the advice for a folder without a node. ``options`` are appended to ``run``."""
    return suggest(f"{JUST_STARTED} Otherwise start one with: {{}}", f"run{options}")


class NoAnswer(P2pfleetError):
    """A node holds the control socket, but does not answer."""


class NodeGone(P2pfleetError):
    """No node has answered, because there is none or it has stopped during the call."""


class NoNode(NodeGone):
    """No node runs in the folder, and the advice is to start one."""


class NotReady(NodeGone):
    """A process holds the folder, but has no control socket."""


class ControlClient:
    """Calls methods of the node that runs in ``data_dir``.

    With ``timeout_s``, a call waits that long. Without it, a call waits up to ten minutes for a
    busy node, but gives up early on a frozen one.
    """

    def __init__(self, data_dir: Path, timeout_s: float | None = None) -> None:
        self._data_dir = data_dir
        self._timeout_s = CALL_S if timeout_s is None else timeout_s
        self._detect_freeze = timeout_s is None

    def alive(self, *, certain: bool = False) -> bool:
        """Whether a node answers. Without ``timeout_s``, a frozen one raises :class:`NoAnswer`.

        With ``certain``, one that is starting or stopping raises :class:`NodeGone`. Pass it before
        telling the user that no node runs.
        """
        try:
            self.call("ping")
        except NoAnswer:
            if self._detect_freeze:
                raise
            return False
        except NoNode:
            return False
        except NodeGone:
            if certain:
                raise
            return False
        except P2pfleetError:
            return False
        return True

    def call(self, method: str, /, **params: Any) -> object:
        """Return the result of ``method``.

        Raises:
            P2pfleetError: The node refused the request, cannot be reached, or is of a release that
                may misunderstand it.
        """
        try:
            with channel.connect(self._data_dir / SOCKET_NAME, self._timeout_s) as connection:
                if method not in STABLE_METHODS:
                    self._check_release(self._exchange(connection, "ping", {}))
                return self._exchange(connection, method, params)
        except (FileNotFoundError, NotADirectoryError, ConnectionRefusedError) as error:
            if (holder := holder_of(self._data_dir)).elsewhere and may_be_held(self._data_dir):
                raise P2pfleetError(
                    f"The node in {self._data_dir} was started on another machine "
                    f"({holder.machine}), and cannot be reached from here.",
                    "Run the command there. If that node has crashed, start it again.",
                    ExitCode.NO_NODE,
                ) from error
            if pid := live_holder(self._data_dir):
                raise NotReady(
                    f"The node in {self._data_dir} is starting or stopping, or another command is "
                    f"using that folder (pid {pid}).",
                    "Try again in a moment.",
                    ExitCode.NO_NODE,
                ) from error
            raise NoNode(
                f"No node is running in {self._data_dir}.",
                start_advice(f" --data-dir {quote(self._data_dir)}"),
                ExitCode.NO_NODE,
            ) from error
        except (TimeoutError, BlockingIOError) as error:  # the second: its backlog is full
            raise self.suspended() or NoAnswer(
                f"The node in {self._data_dir} did not answer in {self._timeout_s:.0f} s.",
                "See its log, or stop it and start it again.",
                ExitCode.NO_NODE,
            ) from error
        except ConnectionError as error:
            raise self._cut_off() from error
        except OSError as error:
            raise P2pfleetError(
                f"The control socket {self._data_dir / SOCKET_NAME} cannot be used: {error}.",
                "Run the command as the user that runs the node.",
                ExitCode.NO_NODE,
            ) from error

    def _cut_off(self) -> NodeGone:
        return NodeGone(
            f"The node in {self._data_dir} stopped before it had answered.",
            "If you did not stop it, see its log.",
            ExitCode.NO_NODE,
        )

    def _check_release(self, ping: dict[str, Any]) -> None:
        if described(ping) != described():
            raise usage_error(
                f"The node in {self._data_dir} runs p2pfleet {described(ping)} and cannot serve "
                f"this request from p2pfleet {described()}.",
                RESTART,
            )

    def _exchange(self, connection: socket.socket, method: str, params: dict[str, Any]) -> Any:
        connection.settimeout(self._timeout_s)
        request = {"method": method, "params": params, "keywords": uses_keywords()}
        connection.sendall(msgspec.json.encode(request) + b"\n")
        try:
            line = self._read_line(connection, DISK_WAIT_S if method in _OWNERS_METHODS else CALL_S)
        except ConnectionError:
            line = b""
        if method == "stop" and not line:
            return {}  # the node has ended before its reply was sent
        try:
            answer = msgspec.json.decode(line)
        except msgspec.DecodeError as error:
            if len(line) <= MAX_LINE_BYTES:
                raise self._cut_off() from error
            raise P2pfleetError(
                f"The node's answer is longer than {MAX_LINE_BYTES:,} bytes.",
                f"Please report it. {WHERE_TO_REPORT}",
            ) from error
        if "error" in answer:
            problem = answer["error"]
            advice = Advice(tuple(problem.get("advice_parts") or [problem.get("advice", "")]))
            raise P2pfleetError(problem["message"], advice, ExitCode(problem.get("code", 1)))
        return answer["result"]

    def suspended(self) -> NoAnswer | None:
        """Return the error for a node that Ctrl-Z or SIGSTOP has suspended, if that is the case."""
        import psutil

        try:
            pid = holder_of(self._data_dir).pid
            if not pid or psutil.Process(pid).status() != psutil.STATUS_STOPPED:
                return None
        except OSError, ValueError, OverflowError, psutil.Error:
            return None
        return NoAnswer(
            f"The node in {self._data_dir} does not answer: its process is suspended (Ctrl-Z).",
            f"Resume it with 'fg' in its terminal, or with: kill -CONT {pid}",
            ExitCode.NO_NODE,
        )

    def _read_line(self, connection: socket.socket, disk_wait_s: float) -> bytes:
        parts = bytearray()
        began, trouble = awake_s(), ""
        if self._detect_freeze:
            connection.settimeout(SILENCE_S)
        while not parts.endswith(b"\n"):
            try:
                data = connection.recv(65536)
            except TimeoutError:
                waited_s = awake_s() - began
                if trouble and waited_s > disk_wait_s:
                    advice = "The request may still take effect once there is room."
                    raise P2pfleetError(f"{trouble}.", advice) from None
                if not self._detect_freeze or waited_s > self._timeout_s or self.suspended():
                    raise
                # A node that is working on a long request still answers a second one.
                try:
                    ping: Any = ControlClient(self._data_dir, PING_S).call("ping")
                    trouble = ping.get("disk_trouble", "")
                except P2pfleetError as error:
                    if isinstance(error, NoAnswer):  # any other error: it is stopping, not frozen
                        raise
                continue
            if not data or len(parts) > MAX_LINE_BYTES:
                break
            parts += data
        return bytes(parts)
