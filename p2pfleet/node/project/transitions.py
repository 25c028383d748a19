"""Wait out a node that starts or stops, such as that of a command whose task has just ended."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, TypeVar

from p2pfleet.core.errors import ExitCode, P2pfleetError

PATIENCE_S: Final = 30.0
Result = TypeVar("Result")


def despite_transitions(attempt: Callable[[], Result]) -> Result:
    """Repeat an ``attempt`` that works with or without a node, until one of the two holds."""
    from p2pfleet.adapters.store.data_folder import FolderInUse

    until = None
    while True:
        try:
            return attempt()
        except P2pfleetError as error:
            is_passing = isinstance(error, FolderInUse) or error.code == ExitCode.NO_NODE
            until = until or time.monotonic() + PATIENCE_S
            if not is_passing or time.monotonic() > until:
                raise
        time.sleep(0.2)


def reload_network(folder: Path) -> bool:
    """Give a running node the folder's network and description; return whether there is one."""
    from p2pfleet.adapters.control.client import ControlClient

    def attempt() -> bool:
        client = ControlClient(folder)
        if running := client.alive():
            client.call("reload_network")
        return running

    return despite_transitions(attempt)
