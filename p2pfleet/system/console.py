"""The command line and the terminal: arguments, quoting, encodings and standard input."""

import ctypes
import glob
import io
import os
import re
import shlex
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

# The input modes of a Windows console.
_MOUSE_INPUT, _INSERT, _QUICK_EDIT, _EXTENDED = 0x10, 0x20, 0x40, 0x80
_MUTING = threading.RLock()


def quote(word: str | Path) -> str:
    """Return ``word`` as one argument of a command that the user types on this system."""
    return quote_for_windows(str(word)) if sys.platform == "win32" else shlex.quote(str(word))


def quote_for_windows(word: str) -> str:
    """Quote for both cmd and PowerShell. A word that either would expand suits PowerShell only."""
    if re.fullmatch(r"[\w+=:./\\-]+", word, re.ASCII):
        return word
    if not re.search(r"""[$`%!"“”„]|\\$""", word):
        return f'"{word}"'
    return "'" + re.sub(r"(['‘’‚‛])", r"\1\1", word) + "'"


def arguments() -> list[str]:
    """Return this program's arguments. Windows leaves ``~`` and wildcards to the program."""
    return expanded(sys.argv[1:]) if sys.platform == "win32" else sys.argv[1:]


def expanded(words: Sequence[str]) -> list[str]:
    """Expand a leading ``~``, and each word with ``*`` or ``?`` that matches files."""
    found: list[str] = []
    for given in words:
        word = os.path.expanduser(given) if re.match(r"~([\\/]|$)", given) else given
        is_pattern = re.search(r"[*?]", word) and "://" not in word
        found += (is_pattern and sorted(glob.glob(word.replace("[", "[[]")))) or [word]
    return found


def escape_unprintable_output() -> None:
    """Print a character that the output's encoding lacks as an escape, instead of failing."""
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding.lower() != "utf-8":
        sys.stdout.reconfigure(errors="backslashreplace")


@contextmanager
def c_stderr_muted() -> Iterator[None]:
    """Discard what C libraries print to their ``stderr`` stream during the block.

    Descriptor 2 stays as it is, so that other threads can still show progress and errors.
    """
    with _MUTING:
        variable, muted = _c_stderr()
        before, variable.value = variable.value, muted
        try:
            yield
        finally:
            variable.value = before


@cache
def _c_stderr() -> tuple[Any, int | None]:
    """Return a C variable that directs ``stderr`` and the value that mutes it, or a dummy."""
    if sys.platform == "win32":
        # The stream is a constant. Its descriptor follows two pointers and two integers.
        with suppress(OSError, AttributeError):
            stream = ctypes.CDLL("ucrtbase")["__acrt_iob_func"]
            stream.restype = ctypes.c_void_p
            number = ctypes.c_int.from_address(stream(2) + 2 * ctypes.sizeof(ctypes.c_void_p) + 8)
            if number.value == 2:
                return number, os.open(os.devnull, os.O_WRONLY)
    else:
        libc = ctypes.CDLL(None)
        libc.fopen.restype = ctypes.c_void_p
        name = "stderr" if hasattr(libc, "gnu_get_libc_version") else "__stderrp"
        if hasattr(libc, name) and (null := libc.fopen(os.fsencode(os.devnull), b"w")):
            return ctypes.c_void_p.in_dll(libc, name), null
    return ctypes.c_void_p(), None


@contextmanager
def without_quick_edit() -> Iterator[None]:
    """Keep a click from selecting text in a Windows console during the block.

    A classic console blocks every write while text is selected, which would stall the event loop.
    """
    with ExitStack() as stack:
        if sys.platform == "win32":
            import msvcrt

            kernel, found = ctypes.WinDLL("kernel32"), ctypes.c_ulong()
            with suppress(OSError):  # a service has no console
                console = stack.enter_context(io.FileIO("CONIN$", "r+"))
                handle = ctypes.c_void_p(msvcrt.get_osfhandle(console.fileno()))
                if kernel.GetConsoleMode(handle, ctypes.byref(found)):
                    mode = found.value
                    if not mode & _EXTENDED:  # the console hides these two; assume its defaults
                        mode |= _EXTENDED | _INSERT | _QUICK_EDIT
                    if mode & _QUICK_EDIT:
                        # With mouse input left on, Windows Terminal would stop selecting too.
                        kernel.SetConsoleMode(handle, mode & ~(_QUICK_EDIT | _MOUSE_INPUT))
                        stack.callback(kernel.SetConsoleMode, handle, mode)
        yield


def has_screen() -> bool:
    """Whether a browser with a window can be opened."""
    screens = ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")
    return sys.platform != "linux" or any(map(os.environ.get, screens))


def wait_for_end_of_input() -> None:
    """Block until the parent closes the pipe that is standard input, or ends."""
    if sys.platform == "win32":
        import _winapi
        import msvcrt

        # A pending read would block every library that looks at the handle while it loads.
        with suppress(OSError):
            while True:
                _winapi.PeekNamedPipe(msvcrt.get_osfhandle(0))
                time.sleep(0.2)
    else:
        while os.read(0, 4096):
            pass


async def read_line() -> bytes:
    """Return a line from the terminal without blocking trio; empty at the end of the input."""
    import trio

    if sys.platform == "win32":
        return await trio.to_thread.run_sync(os.read, 0, 4096, abandon_on_cancel=True)
    # A blocking read would miss a signal that arrives just before it starts.
    await trio.lowlevel.wait_readable(sys.stdin)
    return os.read(sys.stdin.fileno(), 4096)
