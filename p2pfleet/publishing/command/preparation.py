"""The client's side of a task in parts: prepare them in a thread, and submit each in turn."""

import contextvars
import dataclasses
import os
import queue
import threading
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.notes import Note
from p2pfleet.core.rules.terms import OPEN_PARTS
from p2pfleet.ports.control import ControlMethod, Link
from p2pfleet.ports.replies.jobs import JOB, SubmitReply
from p2pfleet.publishing.command.host_room import check_further_part
from p2pfleet.publishing.command.reuse.earlier_rows import EarlierRows
from p2pfleet.publishing.node.submit.no_volunteer_timeout import is_held_up, is_over
from p2pfleet.publishing.records.input_files import input_paths
from p2pfleet.publishing.records.keywords import with_files
from p2pfleet.publishing.records.own_outputs import some
from p2pfleet.publishing.records.part_messages import FIND_ROWS, SUBMIT_PART, PartInfo
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.task_record import Origin
from p2pfleet.system.files import locked
from p2pfleet.system.nurseries import ungrouped
from p2pfleet.tables.inputs.row_index import printable
from p2pfleet.tasks.builder import PreparedTask
from p2pfleet.tasks.input_state import InputState
from p2pfleet.tasks.long_rows import LongRows
from p2pfleet.tasks.row_keys import ModelKey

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
    if files.keys is None:  # there is nothing to publish
        return request.changed(name=request.name or files.name, **fields)
    fields["masks"] = str(files.masks.absolute()) if files.masks else None
    return with_files(request, files.model, [files.inputs], files.name, **fields)


class Preparation:
    """A task that is being prepared, at most one part ahead of what is published.

    Call :meth:`start`, then :meth:`submit`; and :meth:`close` before ``folder`` is deleted.

    Args:
        request: The terms of every part.
        source: The user's input.
        folder: Where ``build`` writes.
        progress: Called with the rows read until the first part is ready. It may raise.
        state: What was read of the input.
        earlier: Finds the rows that need no computing.

    Attributes:
        first: The first part, once it is ready; see :meth:`when_ready`.
        origin: What was asked for. The thread sets it, and ``model``, before its first row.
        read: The number of rows that the thread has read.
        part_items: The most items in a further part, if the project's host limits them.
        table_rows: The rows of the whole table, once a pass has shown that it reuses some.
        submitted: The last part was published.
        passes: How often reading the input has begun.
        long_rows: Those that the current pass leaves to the next.
        whole: The current pass makes only one part.
        collect: Collect the results of the tasks that this one replaces.
    """

    def __init__(
        self,
        request: SubmitRequest,
        source: object,
        folder: Path,
        progress: Callable[[int], None],
        state: InputState,
        earlier: EarlierRows,
    ) -> None:
        self.earlier, self.long_rows, self.whole = earlier, LongRows(), False
        self.collect, self._input = True, _display_name(source)
        self.request, self._preparer = request, folder / "lock"
        self._ready = queue.SimpleQueue[PreparedTask | BaseException | None]()
        self._taken, self._stopping = threading.Semaphore(0), False
        self.read, self.part_items, self.submitted = 0, 0, False
        self.table_rows = 0
        self._told: set[str] = set()
        self.passes, self._state, self._reused, self._own = 0, state, 0, 0
        self._held = ExitStack()
        self.origin, self._progress = Origin(), progress
        self.model: ModelKey | None = None
        self._first: PreparedTask | None = None
        self._waiting: list[Callable[[PreparedTask], None]] = []
        self._node: tuple[Link, trio.lowlevel.TrioToken] | None = None

    def start(self, build: Build) -> None:
        """Run ``build`` in a thread, and raise what it raises.

        Blocks until the first part is ready, or until the thread needs the node for :meth:`ask`.
        """
        self._preparer.mkdir()
        self._held.enter_context(locked(self._preparer))
        self._build = build
        self._begin_pass()
        try:
            self._await_first()
        except BaseException:
            self.close()
            raise

    def _begin_pass(self) -> None:
        self.passes += 1
        self.long_rows.found.clear()
        run = partial(contextvars.copy_context().run, self._run, self._build)
        self._thread = threading.Thread(target=run, daemon=True)
        self._thread.start()

    async def can_read_again(self) -> bool:
        """Whether a further pass over the input would give the same rows."""
        return not self.origin.once and await trio.to_thread.run_sync(self._state.is_repeatable)

    async def read_again(
        self, link: Link, task: str, reused: int, whole: bool = False, own: int = 0
    ) -> SubmitReply:
        """Begin a pass that publishes the rows without a result. Call :meth:`alongside` next.

        At most ``reused`` of the other rows count as those of earlier runs, and none of this run's
        ``own``. If a ``whole`` pass fails, the task stays as it was. The reply has the warnings
        that are new.
        """
        self._own = own
        self.whole, told = whole, self._told.copy()
        self._taken, self._reused, self.submitted = threading.Semaphore(0), reused, False
        self._waiting.clear()
        self._begin_pass()
        await trio.to_thread.run_sync(self._await_first, trio.from_thread.check_cancelled)
        while (await JOB.call(link, job=task)).get("paused"):  # noqa: ASYNC110
            await trio.sleep(ROOM_POLL_S)
        reply = await self.submit(link)
        return {
            **reply,
            "notes": [],
            "warnings": [one for one in reply["warnings"] if one not in told],
        }

    @property
    def first(self) -> PreparedTask:
        assert self._first is not None
        return self._first

    def when_ready(self, check: Callable[[PreparedTask], None]) -> None:
        """Call ``check`` with the first part: now, or else in :meth:`submit`. It may raise."""
        if self._first is None:
            self._waiting.append(check)
        else:
            check(self._first)

    def _await_first(self, check: Callable[[], None] = lambda: None) -> None:
        def tick() -> None:
            check()
            self._progress(self.read)

        if (first := self._next(tick)) is not None:
            self._first = first
            self._told.update(first.notes, first.assumptions, first.warnings)
            for waiting in self._waiting:
                waiting(first)

    def ask[T](self, method: ControlMethod[T], **params: object) -> T:
        """In the thread, call a method of the node about earlier results."""
        if self._node is None:
            self._ready.put(None)
            self._taken.acquire()
        if self._stopping or self._node is None:
            raise _Stopped
        params |= {"origin": self.origin, "preparer": str(self._preparer.absolute())}
        if method is FIND_ROWS:
            params["collect"] = self.collect
        link, token = self._node
        call = partial(method.call, link, **msgspec.to_builtins(params))
        return trio.from_thread.run(call, trio_token=token)

    def close(self) -> None:
        """Stop preparing. Unless the last part was submitted, the task counts as interrupted."""
        if not self._stopping:
            self._stopping = True
            self._taken.release()
            self._held.close()
            self._thread.join(STOP_S)
            if not self._thread.is_alive():
                self._state.close()

    def _run(self, build: Build) -> None:
        def count(rows: int) -> None:
            self.read = rows
            if self._stopping:
                raise _Stopped

        def stored(part: PreparedTask) -> PreparedTask:
            return dataclasses.replace(part, sources=self.earlier.sources(part))

        def hand_over(part: PreparedTask) -> None:
            self._ready.put(stored(part))
            self._taken.acquire()
            count(self.read)

        try:
            with closing(self.earlier):
                last = stored(build(count, hand_over))
            self._ready.put(last)
        except BaseException as error:
            self._ready.put(error)

    def _next(self, check: Callable[[], None]) -> PreparedTask | None:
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
        """Submit the first part. The reply has the task's id."""
        self._node = link, trio.lowlevel.current_trio_token()
        if self._first is None:
            self._taken.release()
            await trio.to_thread.run_sync(self._await_first, trio.from_thread.check_cancelled)
        reply = await self._submit(link, self.first, 0, "")
        self._told.update(reply["notes"], reply["warnings"])
        return reply

    async def _submit(self, link: Link, part: PreparedTask, number: int, task: str) -> SubmitReply:
        lock, again = str(self._preparer.absolute()), self.passes > 1
        place = PartInfo(
            number, part.last, part.count, lock, task, part.expected, self.origin,
            str(part.keys.absolute()) if part.keys else "", part.sources, part.repeats,
            min(max(0, part.reused - self._own), self._reused) if again else part.reused,
            self.long_rows.waiting if part.last else 0, self._input, self.collect, again,
        )  # fmt: skip
        if self.model is not None:
            await trio.to_thread.run_sync(self.model.check)
        request = with_task(self.request, part).params()
        reply = await SUBMIT_PART.call(link, request=request, place=msgspec.to_builtins(place))
        self.submitted = part.last
        if not again and (part.last or not number):
            explain = self.request.resume and not number and not reply["resumed"]
            reply["notes"] += self.earlier.notes(part, explain)
        # The first row index stays for the estimate of the disk space.
        for file in filter(None, (part.inputs, part.keys, part.rows if number else None)):
            with suppress(OSError):  # the node has its own copy
                await trio.Path(file).unlink()
        return reply

    async def alongside[T](
        self,
        link: Link,
        task: str,
        wait: Callable[[], Awaitable[T]],
        published: Callable[[PreparedTask, SubmitReply], None],
        detached: bool = False,
    ) -> T:
        """Publish the other parts of the job ``task`` while ``wait`` runs, and return its result.

        ``published`` gets each part, and a reply with all warnings and notes that are new.
        The parts of a ``detached`` task do not wait for earlier ones to end.

        Raises:
            P2pfleetError: A later row or part has a fault. The parts before it stay published.
        """
        if self.first.last:
            return await wait()
        with ungrouped():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._publish_others, link, task, published, detached)
                result = await wait()
                view = await JOB.call(link, job=task)
                # Otherwise only the reply for the last part is outstanding.
                if not view.get("prepared", True) or view["state"] == "cancelled":
                    nursery.cancel_scope.cancel()
        return result

    async def _publish_others(
        self,
        link: Link,
        task: str,
        published: Callable[[PreparedTask, SubmitReply], None],
        detached: bool,
    ) -> None:
        part, number = self.first, 0
        try:
            with trio.move_on_after(HEAD_START_S):
                while not (view := await JOB.call(link, job=task))["done"] and not view["votes"]:  # noqa: ASYNC110
                    await trio.sleep(POLL_S)
            self._taken.release()
            while not part.last:
                ready = await trio.to_thread.run_sync(self._next, trio.from_thread.check_cancelled)
                assert ready is not None
                if ready.keys and not await self._has_room(link, task, detached):
                    return
                self._taken.release()
                part, number = ready, number + 1
                reply = await self._submit(link, part, number, task)
                reply["warnings"] = self._new(*part.assumptions, *part.warnings, *reply["warnings"])
                reply["notes"] = [*map(Note.of, self._new(*part.notes, *reply["notes"]))]
                published(part, reply)
        except P2pfleetError as error:
            if is_over(view := await JOB.call(link, job=task)) or view.get("collecting"):
                return
            error.suggestion += (
                f" The job {task[:12]} keeps the results of the rows before: once this is "
                "corrected, the same command continues it."
            )
            raise

    async def _has_room(self, link: Link, task: str, detached: bool) -> bool:
        """Wait until a further part may be published; ``False`` if the task has ended."""
        while not is_over(view := await JOB.call(link, job=task)):
            if is_held_up(view):
                pass
            elif detached:
                check_further_part(view)
                return True
            elif (found := view.get("outlook")) is not None:
                self.part_items = found["part_items"] or self.part_items
                if found["wants_part"]:
                    return True
            elif sum(part["state"] == "active" for part in view["parts"]) < OPEN_PARTS:
                return True  # a view that is stalled by the disk may have no outlook
            await trio.sleep(ROOM_POLL_S)
        return False

    def _new(self, *texts: str) -> list[str]:
        new = [text for text in texts if text not in self._told]
        self._told.update(new)
        return new


def _display_name(source: object) -> str:
    """Name an input for lists of tasks; empty for rows from memory."""
    paths = [printable(os.path.abspath(path)) for path in input_paths(source)]
    return some(paths) if paths else ""
