"""Start a node again after an upgrade has stopped it.

The node does this itself, so that it keeps its terminal, user and namespaces, and comes back even
if the upgrade is killed. A service's node exits with ``AGAIN``, and its manager restarts it. Any
other becomes the parent of the new node, so that it can start the old one if the upgrade goes back.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NoReturn

from p2pfleet.installation.files import is_locked
from p2pfleet.installation.layout import (
    WINDOWS,
    Installation,
    own_installation,
)

AGAIN = 75
_CHILD = "p2pfleet-relaunched"
_POLL_S = 0.2
_possible = False
_asked: list[bool] = []


def is_possible() -> bool:
    """Return whether this process can start its node again."""
    return _possible


def ask(is_service: bool) -> None:
    """Note that the node is about to stop for an upgrade."""
    _asked.append(is_service)


def is_upgrading(ours: Installation) -> bool:
    """Return whether an upgrade is under way that may still go back."""
    return ours.journal.exists() and (is_locked(ours.install_lock) or is_locked(ours.switch_lock))


@contextmanager
def after_upgrade(arguments: Sequence[str]) -> Iterator[None]:
    """Run ``p2pfleet ARGUMENTS`` after the block, if an upgrade has stopped its node."""
    global _possible
    ours = own_installation()
    _possible = ours is not None
    try:
        yield
    finally:
        _possible = False
        if ours is not None and _asked:
            _start_again(ours, arguments)


def in_place(arguments: Sequence[str]) -> None:
    """Replace this process by ``p2pfleet ARGUMENTS``. This returns on Windows, which cannot."""
    if not WINDOWS:
        marks = ["-X", _CHILD] if has_parent() else []
        command = [sys.executable, "-P", *marks, "-m", "p2pfleet", *arguments]
        os.execv(sys.executable, command)  # noqa: S606


def _start_again(ours: Installation, arguments: Sequence[str]) -> NoReturn:
    with suppress(OSError):
        print("p2pfleet is being upgraded; the node starts again", file=sys.stderr, flush=True)
    if _asked[-1] or has_parent():
        _wait_for_switch(ours)
        sys.exit(AGAIN)
    if not WINDOWS:  # frees the node's memory, and lets its version be deleted
        command = [sys.executable, "-P", "-m", __name__, *arguments]
        os.execv(sys.executable, command)  # noqa: S606
    sys.exit(_supervise(ours, arguments))


def _wait_for_switch(ours: Installation) -> None:
    while is_locked(ours.nodes_lock):
        time.sleep(_POLL_S)


def _supervise(ours: Installation, arguments: Sequence[str]) -> int:
    node: subprocess.Popen[bytes] | None = None
    signalled = False

    def forward(number: int, _: object) -> None:
        nonlocal signalled
        signalled = True
        if node is None or node.returncode is not None:
            sys.exit(0)
        if not WINDOWS:  # there, the console has told the node too
            node.send_signal(number)

    for name in ("SIGINT", "SIGBREAK") if WINDOWS else ("SIGINT", "SIGTERM", "SIGHUP"):
        if signal.getsignal(signal.Signals[name]) != signal.SIG_IGN:
            signal.signal(signal.Signals[name], forward)
    command = [str(ours.python), "-P", "-X", _CHILD, "-m", "p2pfleet", *arguments]
    while True:
        _wait_for_switch(ours)
        started = ours.current()
        # In a session of its own, Ctrl-C reaches it once. It stops if the pipe closes.
        node = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)
        code = node.wait()
        on_trial = is_upgrading(ours)
        while code != AGAIN and not signalled and ours.current() == started and is_upgrading(ours):
            time.sleep(_POLL_S)
        went_back = on_trial and ours.current() != started
        if signalled or not (code == AGAIN or went_back):
            return code if code >= 0 else 128 - code


def has_parent() -> bool:
    """Return whether this node was started again here, and must stop when its input ends."""
    return _CHILD in sys._xoptions


if __name__ == "__main__":
    _installation = own_installation()
    assert _installation is not None
    sys.exit(_supervise(_installation, sys.argv[1:]))
