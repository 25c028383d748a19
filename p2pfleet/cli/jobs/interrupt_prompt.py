"""The prompt that Ctrl-C shows while ``submit`` waits: detach, keep waiting, or cancel the job.

It appears only on a terminal. Elsewhere, and on a second Ctrl-C, the command exits.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from p2pfleet.cli.output import Output, can_ask
from p2pfleet.ports.replies.jobs import JobView
from p2pfleet.system.console import read_line

if TYPE_CHECKING:
    import trio

QUESTION = (
    "interrupted. Type d to detach (the job continues without this command), g to go on waiting, "
    "or c to cancel the job:"
)


class InterruptPrompt:
    """Asks inside the event loop, so an embedded node keeps running during the prompt."""

    def __init__(self, output: Output) -> None:
        self._output = output
        self._waiting: trio.CancelScope | None = None

    def on_interrupt(self) -> Callable[[], None] | None:
        """Claim a SIGINT if a wait is in progress; see ``local/embedded.py``."""
        waiting, self._waiting = self._waiting, None
        return None if waiting is None else waiting.cancel

    async def wait(
        self, wait: Callable[[], Awaitable[JobView]], cancel: Callable[[], Awaitable[object]]
    ) -> JobView | None:
        """Return the result of ``wait``, or ``None`` if the user detaches."""
        import trio

        while True:
            with trio.CancelScope() as scope:
                self._waiting = scope if can_ask(self._output) else None
                try:
                    return await wait()
                finally:
                    self._waiting = None
            choice = await self._ask()
            if choice == b"d":
                return None
            if choice == b"c":
                await cancel()

    async def _ask(self) -> bytes:
        """Ask until the answer is d, g or c. End of input means d."""
        while True:
            self._output.note(QUESTION)
            line = await read_line() or b"d"
            if (choice := line.strip().lower()[:1]) in (b"d", b"g", b"c"):
                return choice
