"""The clients of ``Client.local``: an offline publisher, or one with local volunteers.

Without liars, the publisher works in a kept folder, where the tasks stay. The volunteers are new
each time, so they know no earlier job.
"""

from __future__ import annotations

import logging
import os
import shutil
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from functools import partial
from operator import length_hint

import trio
from msgspec.structs import replace

from p2pfleet.api.background import CLOSE_TIMEOUT_S
from p2pfleet.api.task_methods import TaskCall
from p2pfleet.api.trio_client import TrioClient, open_client
from p2pfleet.config.network_file import save_network
from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.local.cache import KeptFolder, Purpose, kept_folder, key_of
from p2pfleet.local.cached_jobs import cancel_others, remove_job, trim
from p2pfleet.local.cluster import MAX_NODES, LocalNetwork
from p2pfleet.local.nodes import set_up_alone
from p2pfleet.local.temporary import temporary_network
from p2pfleet.node.data_dir import DataDir, make_folder, remembered_network
from p2pfleet.node.signals import Interruptions
from p2pfleet.ports.control import Link
from p2pfleet.publishing.records.group import first_job
from p2pfleet.publishing.records.job_note import SUBMITTED

log = logging.getLogger(__name__)

TITLE = "Client.local"
HANDOVER_S = 0.2
TIDY_S = CLOSE_TIMEOUT_S / 2
"""How long a closing client deletes jobs. The next one deletes the rest."""

_closing: dict[KeptFolder, bool] = {}
"""For each folder that this process uses, whether its client is closing."""


@asynccontextmanager
async def offline_client(gpu: bool = False) -> AsyncIterator[TrioClient]:
    """Yield a client that computes tasks as ``--local`` does. Raises :class:`P2pfleetError`.

    With ``gpu``, it listens on loopback, for the volunteer that has this machine's GPU.
    """
    await _await_handover()
    key = key_of(TITLE, "gpu" if gpu else "offline")
    with _kept(key, Interruptions()) as kept, _naming_folder(kept):
        set_up_alone(LocalNetwork(kept.path, log.info), gpu=gpu)
        async with open_client(None, kept.publisher) as client, _keeping_tasks(client, kept):
            client._volunteers = 0
            yield client


@asynccontextmanager
async def local_client(nodes: int, liars: int) -> AsyncIterator[TrioClient]:
    """Yield a client of ``nodes`` local volunteers, the last ``liars`` of which lie.

    The nodes end even if this process is killed. Raises :class:`P2pfleetError`.
    """
    if not 1 <= nodes <= MAX_NODES or not 0 <= liars <= nodes:
        raise usage_error(
            f"cannot start a local network of {nodes} nodes with {liars} liars.",
            f"Use 1 to {MAX_NODES} nodes, and no more liars than nodes.",
        )
    interruptions, held = Interruptions(), ExitStack()
    if liars:
        folder, network = held.enter_context(temporary_network("local", interruptions, log.info))
        kept, home = None, folder / "publisher"
    else:
        await _await_handover()
        kept, network = held.enter_context(_kept_network(interruptions))
        home = kept.publisher
    up = partial(
        network.up, nodes, liars, interruptions,
        while_we_live=True, foreground=True, only_for=[DataDir(home, None)],
    )  # fmt: skip
    try:
        with nullcontext() if kept is None else _naming_folder(kept):
            await trio.to_thread.run_sync(up)
            async with (
                open_client(network.network_file, home) as client,
                nullcontext() if kept is None else _keeping_tasks(client, kept),
            ):
                client._volunteers, client._has_liars = nodes, bool(liars)
                yield client
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(held.close)


@contextmanager
def _naming_folder(kept: KeptFolder) -> Iterator[None]:
    """Say how to delete the folder if it is damaged."""
    try:
        yield
    except P2pfleetError as error:
        if kept.record.jobs and error.code == ExitCode.DAMAGED:
            error.suggestion += f" Earlier rows are cached in {kept.whereabouts()}"
        raise


async def _await_handover() -> None:
    """Wait for closing clients. A notebook's cell drops its old one just after the new starts."""
    with trio.move_on_after(CLOSE_TIMEOUT_S):
        while _closing:
            await trio.sleep(HANDOVER_S)
            if not any(_closing.copy().values()):
                return


@contextmanager
def _kept(key: str, interruptions: Interruptions) -> Iterator[KeptFolder]:
    program = key_of(os.path.abspath(sys.argv[0]) if sys.argv else "")
    with (
        ExitStack() as last,
        kept_folder(Purpose(key, program, title=TITLE), interruptions) as kept,
    ):
        _closing[kept] = False
        last.callback(_closing.pop, kept)
        yield kept


@contextmanager
def _kept_network(interruptions: Interruptions) -> Iterator[tuple[KeptFolder, LocalNetwork]]:
    """Yield a kept folder, and a network for its publisher that is not started yet."""
    with _kept(key_of(TITLE), interruptions) as kept:
        network = LocalNetwork(kept.client_network, log.info)

        def clear() -> None:
            network.down(interruptions)
            shutil.rmtree(network.directory, ignore_errors=True)

        clear()  # what a killed program has left
        kept.forget_volunteers()
        if known := remembered_network(kept.publisher):
            make_folder(network.directory)
            save_network(network.network_file, NetworkFile(known.parameters))
        try:
            yield kept, network
        finally:
            clear()


@asynccontextmanager
async def _keeping_tasks(client: TrioClient, kept: KeptFolder) -> AsyncIterator[None]:
    """Record the client's tasks in ``kept``. Afterwards stop all jobs, and delete the others."""
    one_at_a_time = trio.CapacityLimiter(1)

    def keep(asked: TaskCall, job: str, saved: bool) -> None:
        items = asked.source.items
        source = items if isinstance(items, str | os.PathLike) else length_hint(items)
        inputs = key_of(asked.source.model, source, asked.source.limit)
        kept.purpose = replace(kept.purpose, inputs=inputs)
        is_new = not kept.record.jobs
        with suppress(P2pfleetError):  # a full disk must not withhold the results
            kept.keep(job, saved)
        if is_new and asked.status.shown:
            asked.status.note(f"rows cached for reuse in {kept.whereabouts()}")
        if not saved and kept.displaced and asked.tries_voting:
            asked.status.note("another client is using the cached rows, so they are not reused")

    client._keep = lambda *facts: trio.to_thread.run_sync(keep, *facts, limiter=one_at_a_time)
    await cancel_others(client._link)
    try:
        yield
    finally:
        _closing[kept] = True
        if kept.record.jobs:  # otherwise the whole folder goes
            client._nursery.cancel_scope.cancel()  # so that it publishes no more
            deadline = trio.current_time() + TIDY_S
            with trio.CancelScope(deadline=deadline, shield=True), suppress(P2pfleetError):
                await _tidy(client._link, kept)


async def _tidy(link: Link, kept: KeptFolder) -> None:
    def unrecorded() -> list[str]:
        # The node lists only its latest jobs. It refuses to remove a task's part by itself.
        jobs = sorted(note.stem for note in (kept.publisher / SUBMITTED).glob(f"{'?' * 64}.json"))
        return [job for job in jobs if first_job(kept.publisher, job) not in kept.record.jobs]

    await cancel_others(link)
    for job in await trio.to_thread.run_sync(unrecorded):
        await remove_job(link, job)
    await trim(kept, link)
