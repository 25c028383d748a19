"""A click in a Windows console must not stall a node."""

from __future__ import annotations

import os
import pty

import pytest

from tests.windows import wine

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("windows")]

PROGRAM = """
import contextlib, ctypes, io, msvcrt, trio
from p2pfleet.local.embedded import supervise

kernel, found = ctypes.WinDLL("kernel32"), ctypes.c_ulong()
console = io.FileIO("CONIN$", "r+")
handle = ctypes.c_void_p(msvcrt.get_osfhandle(console.fileno()))

def show():
    assert kernel.GetConsoleMode(handle, ctypes.byref(found))
    print(hex(found.value))

async def body(_):
    show()

for before in (0x1F7, 0x1B7):
    kernel.SetConsoleMode(handle, before)
    supervise(contextlib.nullcontext(), body)
    show()
kernel.FreeConsole()
supervise(contextlib.nullcontext(), lambda _: trio.sleep(0))
"""


def test_quick_edit_is_off_while_a_node_runs_and_the_mode_is_restored() -> None:
    ours, terminal = pty.openpty()  # from which Wine makes a console
    try:
        done = wine.run("-c", PROGRAM, stdin=terminal, cwd=wine.CHECKOUT)
    finally:
        os.close(ours)
        os.close(terminal)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["0x1a7", "0x1f7", "0x1b7", "0x1b7"]
