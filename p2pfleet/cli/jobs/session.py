"""Run a command over a client link: to the running node, or to one embedded in the command."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfleet.cli.node.agreement import tell_address
from p2pfleet.cli.node.control import client_of
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.output import Output
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.node.data_dir import DataDir, folder_option
from p2pfleet.node.logs import log_to_file
from p2pfleet.node.project.transitions import starting_node
from p2pfleet.node.signals import Interruptions
from p2pfleet.ports.control import Link
from p2pfleet.system.lock_holder import live_holder
from p2pfleet.system.sleep import staying_awake

if TYPE_CHECKING:
    from p2pfleet.api.link import EmbeddedLink
    from p2pfleet.config.node_file import NodeConfig
    from p2pfleet.local.embedded import OnInterrupt
    from p2pfleet.node.app import RunningNode


class Stopped(P2pfleetError):
    """A signal or a stop request ended the embedded node before the command was done."""


def with_job_node[Result](
    output: Output,
    place: DataDir,
    body: Callable[[Link], Awaitable[Result]],
    advice: str = "",
    new: bool = False,
    *,
    waits: bool = False,
    on_interrupt: OnInterrupt | None = None,
) -> Result:
    """Run ``body`` against the data folder's node, starting a publisher whenever none is running.

    Args:
        output: Receives progress notes.
        place: The data folder. Unless the job is ``new``, it must have an identity or jobs.
        body: The command's work. It must not return ``None``.
        advice: Shown if a signal ends the embedded publisher.
        new: The command publishes or estimates a job.
        waits: It waits for a job's end, and so fails if a node of ``p2pfleet run`` stops.
        on_interrupt: See :func:`supervise`.

    Returns:
        The result of ``body``.

    Raises:
        P2pfleetError: The folder was never used (NO_NODE), or the node cannot start.
    """
    import trio

    from p2pfleet.adapters.store.data_folder import FolderInUse
    from p2pfleet.api.following_link import follow_nodes
    from p2pfleet.api.link import open_embedded
    from p2pfleet.local.embedded import supervise

    log, links = "submit.log" if new else "results.log", list[Link]()
    if not new:
        check_used(place)
    if not (live_holder(place.folder) or client_of(place).alive()):
        try:
            return _with_embedded_node(output, place, body, advice, log, on_interrupt)
        except FolderInUse as error:
            if not error.by_neighbour:
                raise

    @asynccontextmanager
    async def own_node() -> AsyncIterator[EmbeddedLink]:
        config = await trio.to_thread.run_sync(_configured, output, place, log)
        async with open_embedded(config) as link:
            links.append(link)
            yield link

    with staying_awake():
        nodes = follow_nodes(place, own_node, running=True, replaces_run=not waits)
        ended = supervise(nodes, body, on_interrupt=on_interrupt)
    if ended.result is not None:
        return ended.result
    raise _stopped(ended.interrupted, advice) if links else KeyboardInterrupt


def check_used(place: DataDir) -> None:
    """Raise :class:`P2pfleetError` (NO_NODE) if the folder has no node, identity or jobs."""
    if not was_used(place.folder) and not client_of(place).alive(certain=True):
        others = sorted(filter(was_used, place.folder.glob("networks/*")))
        named = " or".join(map(folder_option, others))
        raise starting_node(place.folder) or P2pfleetError(
            f"No node is running in {place.folder}, and no job is stored there.",
            f"For the jobs of another network, add{named}"
            if others
            else "Give the --network or --data-dir that the job was published with. "
            "A --local job is found by its id while it is cached.",
            ExitCode.NO_NODE,
        )


def was_used(folder: Path) -> bool:
    """Whether ``folder`` has an identity or jobs."""
    names = "identity.key", "identity.made", "node.sqlite"
    return any(os.path.exists(folder / name) for name in names)


def embedded_node(link: Link) -> RunningNode | None:
    """Return the node behind ``link``, if it runs in this process."""
    from p2pfleet.api.following_link import FollowingLink
    from p2pfleet.api.link import EmbeddedLink

    current = link.current if isinstance(link, FollowingLink) else link
    return current.node if isinstance(current, EmbeddedLink) else None


def is_embedded(link: Link) -> bool:
    """Return whether the node behind ``link`` ends with this command. Any call can make it so."""
    return embedded_node(link) is not None


def with_running_node[Result](folder: Path, body: Callable[[Link], Awaitable[Result]]) -> Result:
    """Run ``body`` against the node in ``folder``. Raises KeyboardInterrupt on a signal."""
    from p2pfleet.api.link import SocketLink
    from p2pfleet.local.embedded import supervise

    link = SocketLink(folder)
    with staying_awake():
        ended = supervise(nullcontext(link), body)
    if ended.result is None:
        raise KeyboardInterrupt
    return ended.result


def _with_embedded_node[Result](
    output: Output,
    place: DataDir,
    body: Callable[[EmbeddedLink], Awaitable[Result]],
    advice: str,
    log: str,
    on_interrupt: OnInterrupt | None,
) -> Result:
    """Run ``body`` against a publisher in this process. Raises :class:`Stopped` with ``advice``."""
    from p2pfleet.api.link import open_embedded
    from p2pfleet.local.embedded import supervise

    config = _configured(output, place, log)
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
        raise _stopped(ended.interrupted, advice)
    raise _stopped(True, advice)


def _configured(output: Output, place: DataDir, log: str) -> NodeConfig:
    from p2pfleet.api.link import publisher_config

    config = publisher_config(place)
    tell_address(output, config)
    log_to_file(config.data_dir / log, "debug" if output.debug else config.log_level)
    return config


def _stopped(interrupted: bool, advice: str) -> Stopped:
    if interrupted:
        return Stopped("interrupted.", advice, ExitCode.INTERRUPTED)
    return Stopped("the node was told to stop.", advice, ExitCode.FAILED)
