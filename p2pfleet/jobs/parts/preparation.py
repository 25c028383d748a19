"""The client's side of a task in parts: prepare them in a thread, and submit each in turn."""

from __future__ import annotations

import contextvars
import os
import queue
import threading
from collections.abc import Awaitable, Callable, Sized
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, TypeVar

import msgspec
import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.rules.terms import OPEN_PARTS
from p2pfleet.jobs.parts.record import SUBMIT_PART, PartInfo
from p2pfleet.jobs.submit.keywords import with_files
from p2pfleet.jobs.submit.no_volunteer_timeout import is_over
from p2pfleet.jobs.submit.request import SubmitRequest
from p2pfleet.jobs.tasks import PreparedTask
from p2pfleet.ports.control import Link
from p2pfleet.runtime.replies.jobs import JOB, SUBMIT, SubmitReply
from p2pfleet.system.files import locked
from p2pfleet.system.nurseries import ungrouped

T = TypeVar("T")
Build = Callable[[Callable[[int], None], Callable[[PreparedTask], None]], PreparedTask]
"""Prepares a task. Reports the rows read, hands over each part but the last, and returns that."""

POLL_S: Final = 0.1
ROOM_POLL_S: Final = 0.5
HEAD_START_S: Final = 2.0
"""How long preparing waits for the first result. It slows down a node in the same process."""
STOP_S: Final = 5.0
"""How long to wait for the thread. It cannot be stopped inside the user's iterator."""


class _Stopped(BaseException):
    """Unwinds the thread once nobody wants further parts."""


def with_task(request: SubmitRequest, files: PreparedTask) -> SubmitRequest:
    """Add the files of a task, or of one of its parts, to ``request``."""
    fields = {"rows": str(files.rows.absolute()), "decoding": files.decoding}
    fields["masks"] = str(files.masks.absolute()) if files.masks else None
    return with_files(request, files.model, [files.inputs], files.name, **fields)


class Preparation:
    """A task that is being prepared, at most one part ahead of what is published.

    Construction blocks until the first part is ready, and raises what ``build`` raises. Call
    :meth:`close` before ``folder`` is deleted.

    Args:
        build: Runs in a thread of its own.
        request: The terms of every part.
        source: The user's input.
        folder: Where ``build`` writes.
        progress: Called with the rows read until the first part is ready. It may raise.

    Attributes:
        first: The first part. If it is also the last, the task is an ordinary job.
        submitted: The last part was published.
    """

    def __init__(
        self,
        build: Build,
        request: SubmitRequest,
        source: object,
        folder: Path,
        progress: Callable[[int], None],
    ) -> None:
        self.request, self._source, self._preparer = request, _signature(source), folder / "lock"
        self._ready = queue.SimpleQueue[PreparedTask | BaseException]()
        self._taken, self._stopping = threading.Semaphore(0), False
        self._read, self.submitted = 0, False
        self._told: set[str] = set()
        self._held = ExitStack()
        self._preparer.mkdir()
        self._held.enter_context(locked(self._preparer))
        context = contextvars.copy_context()
        self._thread = threading.Thread(target=context.run, args=(self._run, build), daemon=True)
        self._thread.start()
        try:
            self.first = self._next(lambda: progress(self._read))
        except BaseException:
            self.close()
            raise
        self._told.update(self.first.notes, self.first.assumptions, self.first.warnings)

    def close(self) -> None:
        """Stop preparing. Unless the last part was submitted, the task counts as interrupted."""
        if not self._stopping:
            self._stopping = True
            self._taken.release()
            self._held.close()
            self._thread.join(STOP_S)

    def _run(self, build: Build) -> None:
        def count(rows: int) -> None:
            self._read = rows
            if self._stopping:
                raise _Stopped

        def hand_over(part: PreparedTask) -> None:
            self._ready.put(part)
            self._taken.acquire()
            count(self._read)

        try:
            self._ready.put(build(count, hand_over))
        except BaseException as error:
            self._ready.put(error)

    def _next(self, check: Callable[[], None]) -> PreparedTask:
        """Wait for a part. The thread goes on to the next one when ``_taken`` is released."""
        while True:
            try:
                found = self._ready.get(timeout=POLL_S)
            except queue.Empty:
                check()
                continue
            if isinstance(found, BaseException):
                raise found
            check()
            return found

    async def submit(self, link: Link) -> SubmitReply:
        """Publish the first part, whose job names the task."""
        if self.first.last:
            reply = await SUBMIT.call(link, **with_task(self.request, self.first).params())
            self.submitted = True
            return reply
        reply = await self._submit(link, self.first, 0, "")
        self._told.update(reply["notes"], reply["warnings"])
        return reply

    async def _submit(self, link: Link, part: PreparedTask, number: int, task: str) -> SubmitReply:
        lock = str(self._preparer.absolute())
        place = PartInfo(number, part.last, part.count, self._source, lock, task, part.expected)
        request = with_task(self.request, part).params()
        reply = await SUBMIT_PART.call(link, request=request, place=msgspec.to_builtins(place))
        self.submitted = part.last
        with suppress(OSError):  # the node has its own copy
            await trio.Path(part.inputs).unlink()
        return reply

    async def alongside(
        self,
        link: Link,
        task: str,
        wait: Callable[[], Awaitable[T]],
        published: Callable[[PreparedTask, SubmitReply], None],
    ) -> T:
        """Publish the other parts of the job ``task`` while ``wait`` runs, and return its result.

        ``published`` gets each part, and a reply with all warnings and notes that are new.

        Raises:
            P2pfleetError: A later row or part has a fault. The parts before it stay published.
        """
        if self.first.last:
            return await wait()
        with ungrouped():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._publish_others, link, task, published)
                result = await wait()
                view = await JOB.call(link, job=task)
                # Otherwise only the reply for the last part is outstanding.
                if not view["prepared"] or view["preparing"] or view["state"] == "cancelled":
                    nursery.cancel_scope.cancel()
        return result

    async def _publish_others(
        self, link: Link, task: str, published: Callable[[PreparedTask, SubmitReply], None]
    ) -> None:
        part, jobs = self.first, [task]
        try:
            with trio.move_on_after(HEAD_START_S):
                while not (view := await JOB.call(link, job=task))["done"] and not view["votes"]:  # noqa: ASYNC110
                    await trio.sleep(POLL_S)
            self._taken.release()
            while not part.last:
                if not await _has_room(link, task, len(jobs)):
                    return
                ready = await trio.to_thread.run_sync(self._next, trio.from_thread.check_cancelled)
                self._taken.release()
                part, reply = ready, await self._submit(link, ready, len(jobs), task)
                jobs.append(reply["job"])
                reply["warnings"] = self._new(*part.assumptions, *part.warnings, *reply["warnings"])
                reply["notes"] = self._new(*part.notes, *reply["notes"])
                published(part, reply)
        except P2pfleetError as error:
            if is_over(await JOB.call(link, job=task)):
                return
            error.suggestion += (
                f" The job {task[:12]} keeps the results of the rows before: once this is "
                "corrected, the same command continues it."
            )
            raise

    def _new(self, *texts: str) -> list[str]:
        new = [text for text in texts if text not in self._told]
        self._told.update(new)
        return new


async def _has_room(link: Link, task: str, number: int) -> bool:
    """Wait until the part ``number`` may be published; return ``False`` if the task has ended."""
    while not is_over(view := await JOB.call(link, job=task)):
        if sum(part["state"] == "active" for part in view["parts"][:number]) < OPEN_PARTS:
            return True
        await trio.sleep(ROOM_POLL_S)
    return False


def _signature(source: object) -> str:
    """Return what tells an input from others with the same first rows, but survives an edit."""
    if isinstance(source, str | os.PathLike):
        return sha256(os.fsencode(os.path.realpath(os.path.expanduser(source)))).hex()
    with suppress(TypeError):
        return str(len(source)) if isinstance(source, Sized) else ""
    return ""
