"""Ctrl-C while a person waits for a job: what becomes of the job is asked, not guessed.

Only on a terminal; a program that is interrupted ends. A second Ctrl-C is never asked about.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Literal

from p2pfleet.cli.output import Output
from p2pfleet.node.signals import Interruptions

if TYPE_CHECKING:
    import trio

Choice = Literal["detach", "go on", "cancel"]
State = dict[str, Any]

QUESTION = (
    "interrupted. Type d to detach (the job goes on without this command), g to go on waiting, "
    "c to cancel the job:"
)


def can_ask(output: Output) -> bool:
    """Whether somebody sits there who can answer."""
    return not output.as_json and sys.stdin.isatty() and sys.stderr.isatty()


def ask(output: Output) -> Choice:
    """Ask until there is an answer. Whoever hangs up has detached."""
    choices: dict[str, Choice] = {"d": "detach", "g": "go on", "c": "cancel"}
    while True:
        output.note(QUESTION)
        # Not input(): in a thread that is left behind it could leave the terminal without an echo.
        line = sys.stdin.readline()
        if not line:
            return "detach"
        choice = choices.get(line.strip().lower()[:1])
        if choice is not None:
            return choice


def wait_asking(
    output: Output, wait: Callable[[], State], cancel: Callable[[], None]
) -> State | None:
    """What ``wait`` returns, however often it is interrupted; ``None``: the person has detached.

    Raises KeyboardInterrupt where nobody is asked.
    """
    interruptions = Interruptions()
    while True:
        try:
            with interruptions.raised():
                return wait()
        except KeyboardInterrupt:
            if interruptions.number != signal.SIGINT or not can_ask(output):
                raise
        choice = ask(output)
        if choice == "detach":
            return None
        if choice == "cancel":
            cancel()


class InterruptPrompt:
    """The same for a node in this process, which goes on while the question stands."""

    def __init__(self, output: Output) -> None:
        self._output = output
        self._waiting: trio.CancelScope | None = None

    def taken(self) -> Callable[[], None] | None:
        """For the handler of the first SIGINT: what it does instead of ending the node, if
        anything."""
        waiting, self._waiting = self._waiting, None
        return None if waiting is None else waiting.cancel

    async def wait(
        self, wait: Callable[[], Awaitable[State]], cancel: Callable[[], Awaitable[None]]
    ) -> State | None:
        """See :func:`wait_asking`."""
        import trio

        while True:
            with trio.CancelScope() as scope:
                self._waiting = scope if can_ask(self._output) else None
                try:
                    return await wait()
                finally:
                    self._waiting = None
            choice = await trio.to_thread.run_sync(ask, self._output, abandon_on_cancel=True)
            if choice == "detach":
                return None
            if choice == "cancel":
                await cancel()
