"""Run a command over a client link: to the running node, or to one embedded in the command."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, TypeGuard, TypeVar

from p2pfleet.cli.node.agreement import tell_address
from p2pfleet.cli.node.control import client_of
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.output import Output
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.node.data_dir import DataDir, folder_option
from p2pfleet.node.logs import log_to_file
from p2pfleet.node.signals import Interruptions
from p2pfleet.ports.control import Link
from p2pfleet.system.sleep import staying_awake

if TYPE_CHECKING:
    from p2pfleet.api.link import EmbeddedLink
    from p2pfleet.cli.embedded import OnInterrupt

Result = TypeVar("Result")


class Stopped(P2pfleetError):
    """A signal or a stop request ended the embedded node before the command was done."""


def with_job_node(
    output: Output,
    place: DataDir,
    body: Callable[[Link], Awaitable[Result]],
    advice: str = "",
    new: bool = False,
) -> Result:
    """Run ``body`` against the data folder's node, starting a publisher if none is running.

    Args:
        output: Receives progress notes.
        place: The data folder. Unless the job is ``new``, it must have an identity or jobs.
        body: The command's work. It must not return ``None``.
        advice: Shown if a signal ends the embedded publisher.

    Returns:
        The result of ``body``.

    Raises:
        P2pfleetError: The folder was never used (NO_NODE), or the node cannot start.
    """
    from p2pfleet.api.link import node_is_running

    if node_is_running(place):
        return with_running_node(place.folder, body)
    if not new:
        check_used(place)
    return with_embedded_node(output, place, body, advice, "submit.log" if new else "results.log")


def check_used(place: DataDir) -> None:
    """Raise :class:`P2pfleetError` (NO_NODE) if the folder has no node, identity or jobs."""
    if not _was_used(place.folder) and not client_of(place).alive(certain=True):
        others = sorted(filter(_was_used, place.folder.glob("networks/*")))
        named = " or".join(map(folder_option, others))
        raise P2pfleetError(
            f"No node is running in {place.folder}, and no job is stored there.",
            f"For the jobs of another network, add{named}"
            if others
            else "Give the --network or --data-dir that the job was published with. "
            "For the results of a --local job, run its command again.",
            ExitCode.NO_NODE,
        )


def _was_used(folder: Path) -> bool:
    return any(os.path.exists(folder / name) for name in ("identity.key", "node.sqlite"))


def is_embedded(link: Link) -> TypeGuard[EmbeddedLink]:
    """Return whether the node behind ``link`` ends with this command."""
    from p2pfleet.api.link import EmbeddedLink

    return isinstance(link, EmbeddedLink)


def with_running_node(
    folder: Path, body: Callable[[Link], Awaitable[Result]], on_interrupt: OnInterrupt | None = None
) -> Result:
    """Run ``body`` against the node in ``folder``. Raises KeyboardInterrupt on a signal."""
    from p2pfleet.api.link import SocketLink
    from p2pfleet.cli.embedded import supervise

    link = SocketLink(folder)
    with staying_awake():
        ended = supervise(nullcontext(link), body, on_interrupt=on_interrupt)
    if ended.result is None:
        raise KeyboardInterrupt
    return ended.result


def with_embedded_node(
    output: Output,
    place: DataDir,
    body: Callable[[EmbeddedLink], Awaitable[Result]],
    advice: str,
    log: str = "submit.log",
    on_interrupt: OnInterrupt | None = None,
) -> Result:
    """Run ``body`` against a publisher in this process. Raises :class:`Stopped` with ``advice``."""
    from p2pfleet.api.link import open_embedded, publisher_config
    from p2pfleet.cli.embedded import supervise

    config = publisher_config(place)
    tell_address(output, config)
    log_to_file(config.data_dir / log, "debug" if output.debug else config.log_level)
    with suppress(KeyboardInterrupt), Interruptions().raised(), staying_awake(output.note):
        make_identity(output, config.data_dir, config.network)
        ended = supervise(
            open_embedded(config),
            body,
            stop_note=lambda: output.note("stopping (press Ctrl-C again to force)"),
            on_interrupt=on_interrupt,
        )
        if ended.result is not None:
            return ended.result
        if not ended.interrupted:
            raise Stopped("the node was told to stop.", advice, ExitCode.FAILED)
    raise Stopped("interrupted.", advice, ExitCode.INTERRUPTED)
