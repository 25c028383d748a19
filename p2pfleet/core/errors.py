"""Errors, classified by the party at fault.

* A bug in p2pfleet is an ``assert``.
* A problem that the user can fix is a :class:`P2pfleetError`, with a message and advice.
* Bad bytes from a peer yield a :class:`Verdict`, not an exception. Decoders raise
  :class:`Malformed`, which their caller turns into ``Reject``.
"""

import enum
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import msgspec

WHERE_TO_REPORT = (
    "Send reports to where you got p2pfleet: the repository's issue tracker, or the contact on the "
    "project's page."
)


class ExitCode(enum.IntEnum):
    """Exit codes of the command line (``docs/cli.md``)."""

    OK = 0
    FAILED = 1
    USAGE = 2
    UNTRUSTED = 3
    NO_NODE = 4
    NO_PEERS = 5
    DAMAGED = 6
    UNKEPT = 7
    INTERRUPTED = 130


class Advice(msgspec.Struct, frozen=True):
    """What to do next: text alternating with commands for the caller's data folder.

    Lower layers do not know how the user selected that folder. The commands stay separate from the
    text so that the command line can add those options.
    """

    parts: tuple[str, ...] = ("",)

    def render(self, options: Callable[[str], str] = lambda _: "") -> str:
        """Return the text, with ``options(command)`` after each command."""
        return "".join(
            f"p2pfleet {part}{options(part)}" if at % 2 else part
            for at, part in enumerate(self.parts)
        )

    def __add__(self, text: str) -> Advice:
        return Advice((*self.parts[:-1], self.parts[-1] + text))

    def __radd__(self, text: str) -> Advice:
        return Advice((text + self.parts[0], *self.parts[1:]))


def suggest(text: str, *commands: str) -> Advice:
    """Return advice with a command for each ``{}``, as in ``suggest("See '{}'.", "job list")``."""
    first, *rest = text.split("{}")
    return Advice((first, *(part for pair in zip(commands, rest, strict=True) for part in pair)))


def find_commands(text: str, *commands: str) -> Advice:
    """Return a finished ``text``, such as a node's status, with its quoted commands as data.

    Name the ``commands`` for this machine if the text may also quote some for another one.
    """
    wanted = "|".join(commands) or "[^']+"
    return Advice(tuple(re.split(f"(?<=')p2pfleet ({wanted})(?=')", text)))


class P2pfleetError(Exception):
    """An error that the user can act on.

    Args:
        message: What happened, in one sentence.
        advice: What to do next; may be empty. ``suggestion`` holds it with its commands as data.
        code: The exit code that the command line uses for this error.
    """

    def __init__(
        self, message: str, advice: str | Advice = "", code: ExitCode = ExitCode.FAILED
    ) -> None:
        super().__init__(message)
        self.message = message
        self.suggestion = advice if isinstance(advice, Advice) else Advice((advice,))
        self.code = code

    @property
    def advice(self) -> str:
        """What to do next, as text."""
        return self.suggestion.render()

    @advice.setter
    def advice(self, text: str) -> None:
        self.suggestion = Advice((text,))

    def __str__(self) -> str:
        return f"{self.message} {self.advice}".strip()


def usage_error(message: str, advice: str | Advice = "") -> P2pfleetError:
    """Return the error for a wrong argument, option or input file (exit code 2)."""
    return P2pfleetError(message, advice, ExitCode.USAGE)


class ForeignJob(P2pfleetError):
    """Only its publisher can do this with the job whose id, in hex, is ``job``."""

    def __init__(self, job: str, message: str, advice: str | Advice = "") -> None:
        advice = advice or f"Use the publisher's {option('data_dir')}."
        super().__init__(message, advice, ExitCode.USAGE)
        self.job = job


class DiskTrouble(P2pfleetError):
    """The disk is full, read-only or failing. A later attempt may succeed.

    ``reason`` is the status text of a node that waits for the disk.
    """

    def __init__(
        self, message: str, advice: str | Advice, remedy: str, code: ExitCode = ExitCode.FAILED
    ) -> None:
        super().__init__(message, advice, code)
        self.reason = f"{message.rstrip('.')}; {remedy}, it resumes by itself"


class QuotaFull(P2pfleetError):
    """The data of other publishers' open jobs take the whole disk quota."""


class Malformed(Exception):
    """Bytes that are not a canonical message of the expected type; the reason names the field."""


class BadSignature(Malformed):
    """A signature that does not verify."""


class Reject(msgspec.Struct, frozen=True, tag="reject"):
    """The message is invalid through its sender's fault, and counts against the sender."""

    reason: str


class Forged(Reject, frozen=True, tag="forged"):
    """A Reject for a bad signature. It weighs more, because detecting it costs more."""


class Proven(Reject, frozen=True, tag="proven"):
    """A Reject that suffices on its own: two of the peer's frames prove its fault."""


class Ignore(msgspec.Struct, frozen=True, tag="ignore"):
    """The message is useless through nobody's fault: late, duplicate, unknown job or clock skew."""

    reason: str


class Accept(msgspec.Struct, frozen=True, tag="accept"):
    """The message is valid and useful."""


Verdict = Accept | Ignore | Reject
ACCEPT = Accept()


_KEYWORDS = ContextVar("keywords", default=False)


def option(name: str, value: object = None) -> str:
    """Name an option in a message as the caller writes it: ``--cpu-s 9`` or ``cpu_s=9``."""
    if uses_keywords():
        return name if value is None else f"{name}={value!r}"
    flag = "--window" if name == "window_s" else "--" + name.replace("_", "-")
    if value is False:
        return f"--no-{flag[2:]}"
    return flag if value is None or value is True else f"{flag} {shlex.quote(str(value))}"


def anew_option() -> str:
    """Name the option that switches reuse off."""
    return "resume=False" if uses_keywords() else "--anew"


def uses_keywords() -> bool:
    """Return whether the current caller is a Python program rather than the command line."""
    return _KEYWORDS.get()


@contextmanager
def for_caller(*, keywords: bool) -> Iterator[None]:
    """Choose how :func:`option` names options in this block and the tasks that it starts."""
    token = _KEYWORDS.set(keywords)
    try:
        yield
    finally:
        _KEYWORDS.reset(token)


def first_error(error: BaseException) -> BaseException:
    """Return ``error`` without the exception groups that nurseries have wrapped around it."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
