"""Wait out a node that starts or stops, such as that of a command whose task has just ended."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

from p2pfleet.adapters.control.client import ControlClient, NodeGone, NoNode
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.system.shared_folders import live_holder

PATIENCE_S: Final = 30.0
POLL_S: Final = 0.1
Result = TypeVar("Result")


def is_passing(error: P2pfleetError) -> bool:
    """Whether ``error`` may come from a node on this machine that starts or stops."""
    from p2pfleet.adapters.store.data_folder import FolderInUse

    return isinstance(error, NodeGone) or (isinstance(error, FolderInUse) and error.by_neighbour)


def despite_transitions(attempt: Callable[[], Result]) -> Result:
    """Repeat an ``attempt`` that works with or without a node, until one of the two holds."""
    until, was_free = time.monotonic() + PATIENCE_S, False
    while True:
        try:
            return attempt()
        except P2pfleetError as error:
            stays_free = was_free and isinstance(error, NoNode)
            if stays_free or not is_passing(error) or time.monotonic() > until:
                raise
            was_free = isinstance(error, NoNode)
        time.sleep(POLL_S)


def with_or_without_node(
    folder: Path,
    ask: Callable[[ControlClient], Result],
    otherwise: Callable[[], Result],
    *,
    certain: bool = False,
) -> Result:
    """``ask`` the folder's node, or do ``otherwise`` if none answers or it stops meanwhile.

    With ``certain``, a node that starts or stops is waited for even if ``otherwise`` takes no lock.
    """
    client = ControlClient(folder)
    return despite_transitions(
        lambda: ask(client) if client.alive(certain=certain) else otherwise()
    )


def tell_node(folder: Path, method: str, **params: Any) -> bool:
    """Call a method of the folder's node; return whether there is one."""

    def tell(client: ControlClient) -> bool:
        client.call(method, **params)
        return True

    return with_or_without_node(folder, tell, lambda: False)


def wait_for_folder(folder: Path) -> None:
    """Give another command some time to release the folder, before this one takes its lock."""
    until = time.monotonic() + PATIENCE_S
    while live_holder(folder) not in (0, os.getpid()) and time.monotonic() < until:
        try:
            ping: Any = ControlClient(folder).call("ping")
            if not ping.get("temporary"):
                return
        except NodeGone:
            pass
        except P2pfleetError:  # the lock reports it
            return
        time.sleep(POLL_S)
