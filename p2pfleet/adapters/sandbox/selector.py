"""Choose the confined or unconfined executor for a model on this machine."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager

import msgspec

from p2pfleet.adapters.sandbox.config import SandboxConfig
from p2pfleet.adapters.sandbox.pool import open_sandbox
from p2pfleet.adapters.sandbox.unconfined import open_unconfined
from p2pfleet.adapters.sandbox.weights import ReadBlob
from p2pfleet.ports.sandbox import Sandbox


class SandboxSelector(msgspec.Struct, frozen=True):
    """``strangers``: for other people's jobs; its report is the node's. ``own``: for the models
    that this node publishes, which are tried here first."""

    strangers: Sandbox
    own: Sandbox


@asynccontextmanager
async def open_executors(
    config: SandboxConfig | None = None, *, volunteer: bool = True, read: ReadBlob | None = None
) -> AsyncIterator[SandboxSelector]:
    """Open the executors for strangers' models and for the node's own.

    Own models run at normal priority, because their publisher is waiting. That takes a second fork
    server: desktop kernels schedule by session, and a lowered priority cannot be raised again.
    Where the sandbox does not hold, it runs nothing and own models run in ordinary processes.
    Systems other than Linux have only those.

    Args:
        config: The limits of both, and the priority of strangers' models.
        volunteer: Whether the server for strangers starts at once, or the one for own models. The
            other starts when it is first needed.
        read: Gives the blobs of weights.

    Raises:
        P2pfleetError: onnxruntime cannot be started at all.
    """
    config = config or SandboxConfig()
    normal = msgspec.structs.replace(config, nice=0, idle=False, weights_on_top=True)
    if not sys.platform.startswith("linux"):
        async with open_unconfined(config, read) as polite, aclosing(polite.sibling(normal)) as own:
            yield SandboxSelector(polite, own)
        return
    async with open_sandbox(config if volunteer else normal, read) as first:
        if first.report.capability.grade == "none":
            async with open_unconfined(normal, read) as own:
                yield SandboxSelector(first, own)
            return
        async with aclosing(first.sibling(normal if volunteer else config)) as second:
            yield SandboxSelector(first, second) if volunteer else SandboxSelector(second, first)
