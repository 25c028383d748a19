"""Wait out a node that starts or stops, such as that of a command whose task has just ended."""

import os
import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from p2pfleet.adapters.control.client import ControlClient, NodeGone, NoNode, NotReady
from p2pfleet.config.node_file import DATA_DIR_VARIABLE
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.node.data_dir import WORKER
from p2pfleet.system.files import data_folder
from p2pfleet.system.lock_holder import holder_of, live_holder
from p2pfleet.system.processes import Running, find_running

_HOME_VARIABLES: Final = ("HOME", "XDG_DATA_HOME", "LOCALAPPDATA")
PATIENCE_S: Final = 30.0
POLL_S: Final = 0.1


def is_passing(error: P2pfleetError) -> bool:
    """Whether ``error`` may come from a node on this machine that starts or stops."""
    from p2pfleet.adapters.store.data_folder import FolderInUse

    return isinstance(error, NodeGone) or (isinstance(error, FolderInUse) and error.by_neighbour)


def despite_transitions[Result](attempt: Callable[[], Result]) -> Result:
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


def with_or_without_node[Result](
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


def starting_node(home: Path) -> NotReady | None:
    """Return the error to show if a ``p2pfleet run`` for ``home`` has not taken its lock yet.

    It does that only once Python has loaded it, and the agreement is answered.
    """
    others = os.getpid(), holder_of(home).pid  # the last holder may still be exiting
    for process in find_running(lambda words: _arguments(words)[:1] == ["run"]):
        if process.pid not in others and _runs_node_in(process, home):
            message = f"The node in {home} is starting (pid {process.pid})."
            return NotReady(message, "Try again in a moment.", ExitCode.NO_NODE)
    return None


def _arguments(words: Sequence[str]) -> list[str]:
    """Return what follows p2pfleet in a command line, which may begin with an interpreter."""
    for number, word in enumerate(words[:4]):
        if Path(word).stem == "p2pfleet":
            return [part for one in words[number + 1 :] for part in one.split("=", 1)]
    return []


def _runs_node_in(process: Running, home: Path) -> bool:
    words = _arguments(process.words)
    options, theirs = dict(pairwise(words)), process.environment
    if "--data-dir" not in options and ("--network" in options or WORKER in words):
        return False  # it chooses its folder later
    if named := options.get("--data-dir") or theirs.get(DATA_DIR_VARIABLE):
        return Path(process.folder, os.path.expanduser(named)).resolve() == home.resolve()
    is_alike = all(theirs.get(name) == os.environ.get(name) for name in _HOME_VARIABLES)
    return is_alike and home == data_folder()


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
