"""Client of the fork server: start it, request children and stop it."""

import array
import logging
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Literal

import msgspec
import trio

from p2pfleet.sandbox.arena import memory_file
from p2pfleet.sandbox.config import SandboxConfig
from p2pfleet.sandbox.grading import ProbeReport
from p2pfleet.sandbox.inside.terms import ChildLimits, is_shortage, was_cut_short
from p2pfleet.sandbox.interpreter import command, environment, last_words
from p2pfleet.system.descriptors import has_ended, pid_of, send_signal

logger = logging.getLogger(__name__)

_ORDER_SECONDS = 10
_ORDER_MOST_SECONDS = 60
_START_MOST_SECONDS = 600
_END_SECONDS = 3
_NOTHING_S = 0.05
_POLL_S = 0.002
_MAX_ANSWER_BYTES = 32 * 1024


class ServerGone(Exception):
    """The fork server does not run (any more); the reason says what is known."""


class ServerStarved(ServerGone):
    """It lacked time or resources to start, which says nothing about the machine's locks."""


class ForkFailed(Exception):
    """The kernel gave no child; the reason is its own."""


Namespaces = Literal["yes", "no", "except-network", "probe"]
"""Whether a server uses namespaces of its own; ``probe``: those that this machine allows."""


def _empty_folder() -> str:
    """Make a temporary folder, in memory if the disk is full. Raises :class:`ServerGone`."""
    for parent in (None, "/dev/shm"):  # noqa: S108
        with suppress(OSError):
            return tempfile.mkdtemp(prefix="p2pfleet-sandbox-", dir=parent)
    raise ServerStarved("no temporary folder can be made; the disk may be full")


class ForkServer:
    """One warm process. Make it with :meth:`start`; end it with :meth:`aclose`.

    With namespaces there are two: the one that was started waits for the server, which is the first
    process of its own namespace. Each of them ends with the other; kills go to the server, because
    the kernel lets it go only when all its children have gone.
    """

    def __init__(self, process: subprocess.Popen[bytes], control: socket.socket, log: int) -> None:
        self._process = process
        self._control = trio.socket.from_stdlib_socket(control)
        self._log = log
        self._server_pidfd: int | None = None
        self._findings: ProbeReport | None = None
        self._turn = trio.Lock()
        self._last_order = 0
        self._last_child = 0
        self._closed = False

    @classmethod
    async def start(
        cls, namespaces: Namespaces, config: SandboxConfig, self_test: bool
    ) -> ForkServer:
        """A server that is warm and obeys. Raises :class:`ServerGone` if it does not become so."""
        flags = (["self_test"] if self_test else []) + (["idle"] if config.idle else [])
        home = _empty_folder()
        on_failure, always = ExitStack(), ExitStack()
        try:
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            on_failure.enter_context(ours)
            always.enter_context(theirs)
            log = memory_file("p2pfleet-server-log")
            on_failure.callback(os.close, log)
            with suppress(PermissionError):  # the server removes the folder in any case
                os.chmod(home, 0o500)
            # In this thread, and quick: the server is to die with the thread that started it, and
            # one of trio's worker threads would not live as long as the node.
            process = subprocess.Popen(  # noqa: ASYNC220
                command("server", str(theirs.fileno()), namespaces, *flags),
                cwd=home,
                env=environment(),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=log,
                pass_fds=[theirs.fileno()],
                start_new_session=True,
            )
        except BaseException as error:
            on_failure.close()
            os.rmdir(home)
            if isinstance(error, OSError):
                kind = ServerStarved if is_shortage(error) else ServerGone
                raise kind(f"{sys.executable} does not start: {error}") from error
            raise
        finally:
            always.close()
        server = cls(process, ours, log)
        try:
            if not await server._answers(config.start_wall_ms / 1000, _START_MOST_SECONDS):
                raise ServerStarved(f"it was not ready within {config.start_wall_ms} ms")
            server._meet(*await server._greeting(), self_test)
            return server
        except BaseException:
            server._kill()  # still busy with its imports, it would not notice a closed channel
            await server.aclose()
            raise
        finally:
            # The server removes its folder itself; this is for a server that did not get there.
            with suppress(OSError):
                os.rmdir(home)

    @property
    def pid(self) -> int:
        """The process that forks, for tests and diagnosis; signals go through its pidfd."""
        inner = None if self._server_pidfd is None else pid_of(self._server_pidfd)
        return self._process.pid if inner is None else inner

    @property
    def findings(self) -> ProbeReport:
        """What its self-test showed; only of a server that was started with one."""
        assert self._findings is not None
        return self._findings

    @property
    def alive(self) -> bool:
        """Whether the process still runs."""
        if self._closed or self._server_pidfd is None:
            return False
        return not has_ended(self._server_pidfd)

    async def fork(self, terms: ChildLimits, fds: list[int]) -> tuple[int, int]:
        """A new child that holds ``fds``; returns its number and its pidfd.

        Raises :class:`ServerGone`, :class:`ForkFailed`.
        """
        self._last_child += 1
        child = self._last_child
        answer, answer_fds = await self._order(["fork", child, list(terms)], fds)
        match answer:
            case ["forked"] if len(answer_fds) == 1:
                return child, answer_fds[0]
            case ["failed", str(reason)]:
                raise ForkFailed(reason)
        raise ServerGone(f"it answered {answer!r}")

    async def exit_of(self, child: int) -> tuple[int, int] | None:
        """How a child ended, as ``waitid`` puts it (si_code, si_status); ``None`` if unknown."""
        try:
            answer, _ = await self._order(["exit", child], [])
        except ServerGone:
            return None
        match answer:
            case ["exit", int(code), int(status)]:
                return code, status
        return None

    async def aclose(self) -> None:
        """End the server, and with it every child; returns when they are gone. Idempotent."""
        if self._closed:
            return
        self._closed = True
        self._control.close()
        with trio.CancelScope(shield=True):
            with trio.move_on_after(_END_SECONDS) as waiting:
                await self._ended()
            if waiting.cancelled_caught:
                logger.warning("the sandbox's server did not exit; killing it")
                self._kill()
                await self._ended()
        if self._server_pidfd is not None:
            os.close(self._server_pidfd)
        os.close(self._log)

    async def _order(self, order: list[Any], fds: list[int]) -> tuple[list[Any], list[int]]:
        """Send one order and wait for its answer.

        Never cancelled half-way, because a child whose pidfd got lost could not be killed; the
        server answers within milliseconds or is broken.
        """
        with trio.CancelScope(shield=True):
            async with self._turn:
                if self._closed:
                    raise ServerGone("it was closed")
                self._last_order += 1
                await self._send([self._last_order, *order], fds)
                if await self._answers(_ORDER_SECONDS, _ORDER_MOST_SECONDS):
                    answer, answer_fds = await self._receive()
                    if answer and answer[0] == self._last_order:
                        return answer[1:], answer_fds
                    for fd in answer_fds:
                        os.close(fd)
                if not self._closed:
                    self._kill()
        raise ServerGone("it did not answer, and was killed")

    async def _ended(self) -> None:
        # The server first: should the other have been killed alone, it is the one that lags.
        if self._server_pidfd is not None:
            await trio.lowlevel.wait_readable(self._server_pidfd)
        while self._process.poll() is None:  # noqa: ASYNC110 - not every kernel has pidfds
            await trio.sleep(_POLL_S)

    def _kill(self) -> None:
        if self._server_pidfd is None:
            self._process.kill()
        else:
            send_signal(self._server_pidfd, signal.SIGKILL)

    async def _greeting(self) -> tuple[list[Any], list[int]]:
        try:
            return await self._receive()
        except ServerGone as error:
            await self.aclose()
            if was_cut_short(self._process.returncode):
                raise ServerStarved(str(error)) from error
            raise

    def _meet(self, hello: list[Any], fds: list[int], self_test: bool) -> None:
        """Take the server's word that it is ready, and its pidfd."""
        match hello:
            case [0, "ready", dict(findings)] if len(fds) == 1:
                self._server_pidfd = fds[0]
            case _:
                for fd in fds:
                    os.close(fd)
                raise ServerGone(f"it sent an unexpected greeting: {hello!r}"[:300])
        if self_test:
            try:
                self._findings = msgspec.convert(findings, ProbeReport)
            except msgspec.ValidationError as error:
                raise ServerGone(f"its self-test report is malformed: {error}") from None

    async def _answers(self, within_s: float, most_s: float) -> bool:
        """Whether there is something to receive in time, by what it gets of the processor."""
        started, serving = self._process.pid, self.pid

        def lacked() -> float:
            return sum(map(lacked_processor_s, {started, serving}))

        try:
            return await answers(self._control, within_s, most_s, lacked)
        except (OSError, trio.ClosedResourceError) as error:
            raise ServerGone(last_words(self._log)) from error

    async def _send(self, message: list[Any], fds: list[int]) -> None:
        rights = (
            [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", fds).tobytes())] if fds else []
        )
        try:
            await self._control.sendmsg([msgspec.msgpack.encode(message)], rights)
        except (OSError, trio.ClosedResourceError) as error:
            raise ServerGone(last_words(self._log)) from error

    async def _receive(self) -> tuple[list[Any], list[int]]:
        try:
            data, ancillary, _, _ = await self._control.recvmsg(
                _MAX_ANSWER_BYTES, socket.CMSG_SPACE(4 * 4), socket.MSG_CMSG_CLOEXEC
            )
        except (OSError, trio.ClosedResourceError) as error:
            raise ServerGone(last_words(self._log)) from error
        fds = array.array("i")
        for level, kind, rights in ancillary:
            if level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                fds.frombytes(rights[: len(rights) - len(rights) % fds.itemsize])
        if not data:
            raise ServerGone(last_words(self._log))
        return msgspec.msgpack.decode(data, type=list[Any]), list(fds)


def lacked_processor_s(pid: int) -> float:
    """For how long a process of one thread has been ready to run, and had to wait, since it began;
    0.0 where the kernel does not tell (``/proc/PID/schedstat``, the second figure, in ns)."""
    with suppress(OSError, ValueError, IndexError):
        return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
    return 0.0


async def answers(source: Any, within_s: float, most_s: float, lacked: Callable[[], float]) -> bool:
    """Wait until ``source`` can be read; whether that is so within ``within_s``.

    What was ``lacked`` of the processor meanwhile does not count, up to ``most_s`` in all: at the
    lowest priority a server is slow but not broken, and a restart would cost more than any request.
    """
    begun = trio.current_time()
    until, known = begun + within_s, lacked()
    while True:
        with trio.move_on_at(min(until, begun + most_s)):
            await trio.lowlevel.wait_readable(source)
            return True
        more = lacked() - known
        if more < _NOTHING_S or trio.current_time() >= begun + most_s:
            return False
        until, known = trio.current_time() + more, known + more
