"""Choose the back ends for strangers' models and for the node's own."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager

import msgspec

from p2pfleet.ports.sandbox import Backend, Sandbox
from p2pfleet.sandbox.config import SandboxConfig
from p2pfleet.sandbox.pool import LINUX, SandboxPool, open_sandbox
from p2pfleet.sandbox.reader import ModelReader
from p2pfleet.sandbox.unconfined import UNCONFINED, UnconfinedSandbox, open_unconfined
from p2pfleet.sandbox.weights import LocateBlob, ReadBlob

BACKENDS = [LINUX, UNCONFINED]
"""The back ends that a node opens itself, in order of preference."""


def native_backend() -> Backend:
    """Return the back end for other publishers' models, where they do not run in a browser."""
    return next(backend for backend in BACKENDS if backend.available)


class SandboxSelector(msgspec.Struct, frozen=True):
    """The executors of a machine, by whose model it is.

    Attributes:
        strangers: For any other publisher's; its report is the node's. It is never an unconfined
            one: where there is no other, it only admits models.
        own: For those that this node publishes, which are tried here first.
        trusted: For those of the publishers that the owner trusts.
    """

    strangers: Sandbox
    own: Sandbox
    trusted: Sandbox


@asynccontextmanager
async def open_executors(
    config: SandboxConfig | None = None,
    *,
    volunteer: bool = True,
    read: ReadBlob | None = None,
    locate: LocateBlob | None = None,
    ceiling_bytes: int = 0,
    in_tabs: bool = False,
) -> AsyncIterator[SandboxSelector]:
    """Open the executors for strangers' models and for the node's own.

    Own models may have any need, so they run in the Linux sandbox, or in ordinary processes where
    it is missing or does not hold. They run at normal priority, because their publisher is waiting.
    That takes a second fork server: desktop kernels schedule by session, and a lowered priority
    cannot be raised again.

    Args:
        config: The limits of both, and the priority of strangers' models.
        volunteer: Whether the server for strangers starts at once, or the one for own models. The
            other starts when it is first needed.
        read: Gives the blobs of weights.
        locate: Gives their files.
        ceiling_bytes: The memory cap for strangers' models, if it is above that of ``config``.
        in_tabs: Whether strangers' models run only in browser tabs. A sandbox of grade C is then
            not given them, not even to load.

    Raises:
        P2pfleetError: onnxruntime cannot be started at all.
    """
    config = config or SandboxConfig()
    normal = msgspec.structs.replace(config, nice=0, idle=False, weights_on_top=True)
    config = msgspec.structs.replace(config, memory_bytes=max(config.memory_bytes, ceiling_bytes))
    chosen = native_backend()
    native = chosen is (LINUX if LINUX.available else UNCONFINED)
    polite = volunteer and native
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        first: SandboxPool | UnconfinedSandbox
        if LINUX.available:
            first = await enter(open_sandbox(config if polite else normal, read, locate))
        else:
            first = await enter(open_unconfined(config if polite else normal, read))
        strangers: Sandbox = first
        own: Sandbox = first
        if first.report.capability.grade == "none":
            own = await enter(open_unconfined(normal, read))
        elif polite:
            own = await enter(aclosing(first.sibling(normal)))
        elif native:
            strangers = await enter(aclosing(first.sibling(config)))
        if not native:
            assert chosen.open is not None
            strangers = await enter(chosen.open(config, read))
        trusted = strangers
        weak = in_tabs and strangers.report.capability.grade == "C"
        if weak or isinstance(strangers, UnconfinedSandbox):
            strangers = ModelReader(config, strangers.report)
        yield SandboxSelector(strangers, own, trusted)
