"""Find a running program by the name that its user knows it by.

A process has several names: the kernel's, which Linux cuts to 15 bytes and a program may change,
its executable's, its script's, and on macOS its bundle's. Any of them counts, in any case, with or
without ``.exe`` or ``.app``. A file that a program merely has open is not among them.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from p2pfleet.system.sysfs import text

if TYPE_CHECKING:
    import psutil

KERNEL_NAME_BYTES: Final = 15 if sys.platform == "linux" else None
"""The length at which the kernel cuts a name that psutil may be unable to complete."""

_INTERPRETER = re.compile(r"(pythonw?|pypy|perl|ruby|node|lua|[bdz]?a?sh|javaw?|mono|dotnet)[\d.]*")
_BUNDLE = re.compile(r"([^/]+)\.app/Contents/MacOS/[^/]+$")
_OPTIONS = re.compile(r" --?[A-Za-z].*", re.DOTALL)
_FIRST_PID_NAMESPACE = "pid:[4026531836]"


class Program(NamedTuple):
    """What a process shows of itself. Of another user's, the ``executable`` may be empty."""

    name: str
    executable: str = ""
    arguments: Sequence[str] = ()


def comparable(name: str) -> str:
    """Return a name or a path in the form in which programs are compared."""
    return _file_name(name).casefold().removesuffix(".exe").removesuffix(".app")


def names_of(program: Program) -> frozenset[str]:
    """Return the names of a process in lower case, with and without their endings."""
    names = {program.name, _cut(program.name), program.executable.removesuffix(" (deleted)")}
    if bundle := _BUNDLE.search(program.executable):
        names.add(bundle[1])
    if program.arguments:
        # Wine puts the Windows path here, and browsers their whole command line.
        started = _OPTIONS.sub("", program.arguments[0])
        names.add(started)
        if _INTERPRETER.fullmatch(comparable(started)):
            names.add(_script(program.arguments[1:]))
        # The kernel names a script with "#!" after the script, whatever interprets it.
        names.update(one for one in program.arguments[1:3] if _cut(_file_name(one)) == program.name)
    whole = {_file_name(one).casefold() for one in names}
    return frozenset(whole | set(map(comparable, whole))) - {""}


def is_named(names: frozenset[str], listed: str) -> bool:
    """Whether a process with ``names`` is ``listed``. A cut name counts if it has no longer one."""
    if comparable(listed) in names:
        return True
    cut = comparable(_cut(listed))
    return cut in names and not any(one != cut and one.startswith(cut) for one in names)


class RunningPrograms:
    """Looks through the processes of all users. It reads each command line only once."""

    def __init__(self) -> None:
        self._known: dict[tuple[psutil.Process, str], frozenset[str]] = {}

    def find(self, listed: Sequence[str]) -> list[str]:
        """Return those of ``listed`` that run, apart from p2pfleet's own processes. Blocks."""
        import psutil

        before, self._known, found = self._known, {}, set[str]()
        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                key = process, process.name()  # the name changes when it starts another program
                names = self._known[key] = before.get(key) or names_of(_program(process))
                matches = {one for one in listed if one not in found and is_named(names, one)}
                if matches and process.status() != psutil.STATUS_ZOMBIE and not _is_own(process):
                    found |= matches
        return [one for one in listed if one in found]


def hidden_programs(proc: Path = Path("/proc")) -> str:
    """Say which programs this process cannot see, with the remedy; nothing if it sees all."""
    if sys.platform != "linux":
        return ""
    if not text(proc / "1" / "stat"):
        return (
            "The node cannot see other users' programs, so it does not pause for them. For a "
            "system service, run 'sudo systemctl edit p2pfleet', set ProtectProc=default under "
            "[Service], and restart it."
        )
    with suppress(OSError):
        if os.readlink(proc / "self" / "ns" / "pid") != _FIRST_PID_NAMESPACE:
            return (
                "The node runs in a container and does not pause for programs outside it. Start "
                "the container with the host's processes, as with Docker's --pid=host."
            )
    return ""


def _program(process: psutil.Process) -> Program:
    return Program(process.name(), _shown(process.exe, ""), _shown(process.cmdline, []))


def _shown[T](read: Callable[[], T], hidden: T) -> T:
    import psutil

    try:
        return read()
    except psutil.Error, OSError:
        return hidden


def _is_own(process: psutil.Process) -> bool:
    """Whether this is p2pfleet, or was started by a node, as its sandboxes and its browser are.

    The children of other commands are not: the dashboard opens the user's own browser.
    """
    import psutil

    if _command(process) is not None:
        return True
    return any(
        parent.pid == os.getpid() or _command(parent) in ("run", "worker")
        for parent in _shown(process.parents, list[psutil.Process]())
    )


def _command(process: psutil.Process) -> str | None:
    """Return the first word of the p2pfleet command that a process runs; ``None`` if it is none."""
    words: list[str] = _shown(process.cmdline, [])
    if words and _INTERPRETER.fullmatch(comparable(words[0])):
        script = _script(words[1:])
        words = words[words.index(script) :] if script else []
    if not words or comparable(words[0]).partition(".")[0] != "p2pfleet":
        return None
    return next((word for word in words[1:] if not word.startswith("-")), "")


def _script(arguments: Sequence[str]) -> str:
    """Return the script or module among an interpreter's arguments."""
    for before, word in zip(("", *arguments), arguments, strict=False):
        if word in ("-c", "-e"):  # the program's text follows
            break
        if not word.startswith("-") and before not in ("-X", "-W", "-cp", "-classpath"):
            return word
    return ""


def _file_name(path: str) -> str:
    return re.split(r"[/\\]", path.rstrip("/\\"))[-1]


def _cut(name: str) -> str:
    return name.encode(errors="replace")[:KERNEL_NAME_BYTES].decode(errors="ignore")
