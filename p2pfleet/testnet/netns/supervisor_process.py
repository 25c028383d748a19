"""Start and stop the supervisor process, and send it requests."""

import os
import socket
import subprocess
import sys
import tempfile
import threading
from typing import IO

import msgspec

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.system.sessions import ProcessName, name_process
from p2pfleet.testnet.netns.cleanup import end_all, mark_of
from p2pfleet.testnet.netns.requests import (
    MAX_BYTES,
    Answer,
    Done,
    Failed,
    Heal,
    Order,
    Reply,
    Request,
)

ADVICE = "Run it as root on Linux (in a container: with --privileged)."

_TIMEOUT_S = 30.0


class SupervisorProcess:
    """A thread-safe handle on one supervisor process."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._lock = threading.Lock()
        self._number = 0
        self._control: socket.socket | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._errors: IO[bytes] | None = None
        self._name: ProcessName | None = None

    @property
    def name(self) -> ProcessName:
        """The identity of the process. Raises :class:`P2pfleetError` unless it is open."""
        if self._name is None:
            raise P2pfleetError("the hosts are not up.", "Open the internet first.")
        return self._name

    def open(self) -> None:
        """Start the supervisor, and wait until it answers requests."""
        assert self._process is None
        self._control, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._control.settimeout(_TIMEOUT_S)
        try:
            self._errors = tempfile.TemporaryFile()  # noqa: SIM115  (closed in close)
            with theirs:
                self._process = subprocess.Popen(
                    [
                        sys.executable, "-P", "-m", "p2pfleet.testnet.netns.supervisor",
                        str(theirs.fileno()), str(self._seed),
                    ],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    stderr=self._errors,
                    pass_fds=(theirs.fileno(),),
                    start_new_session=True,
                )  # fmt: skip
            self._name = name_process(self._process.pid)
            self.order(Heal())
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Stop the supervisor and every process in its hosts. Idempotent."""
        if self._control is not None:
            self._control.close()
        process, name = self._process, self._name
        if process is not None:
            try:
                process.wait(_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
            if process.returncode != 0 and name is not None:
                # It was killed before it could clean up.
                end_all((), mark_of(name), ())
        if self._errors is not None:
            self._errors.close()
        self._control = self._process = self._errors = self._name = None

    def order(self, order: Order) -> None:
        """Send a request that has no result. Raises :class:`P2pfleetError`."""
        self.ask(order, Done)

    def ask[A: Answer](self, order: Order, kind: type[A]) -> A:
        """Send a request, and return its answer of this ``kind``. Raises :class:`P2pfleetError`."""
        with self._lock:
            answer = self._exchange(order)
        if isinstance(answer, Failed):
            raise P2pfleetError(f"this kernel cannot create hosts: {answer.text}.", ADVICE)
        assert isinstance(answer, kind)
        return answer

    def _exchange(self, order: Order) -> Answer:
        control = self._control
        if control is None:
            raise P2pfleetError("the hosts are not up.", "Open the internet first.")
        self._number += 1
        try:
            control.send(msgspec.json.encode(Request(self._number, order)))
            while data := control.recv(MAX_BYTES):
                reply = msgspec.json.decode(data, type=Reply)
                # Skip the reply to an earlier request that a signal interrupted.
                if reply.number == self._number:
                    return reply.answer
        except OSError as error:
            raise self._ended(f"does not answer ({error})") from error
        raise self._ended("has ended")

    def _ended(self, how: str) -> P2pfleetError:
        """Return the error for a failed supervisor, with its last line of error output."""
        said = b""
        if self._errors is not None:
            said = os.pread(self._errors.fileno(), 65_536, 0).strip().rpartition(b"\n")[2]
        text = said.decode("utf-8", "replace")
        return P2pfleetError(
            f"the process that carries the packets between the hosts {how}"
            f"{': ' + text if text else ''}.",
            "Every host is gone with it; run this again.",
        )
