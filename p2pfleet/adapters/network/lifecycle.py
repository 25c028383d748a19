"""Run a host in a context manager, with a bounded shutdown on every exit path."""

import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import trio

from p2pfleet.adapters.network.addresses import parse_bootstrap, parse_listen
from p2pfleet.adapters.network.assembly import CLOSE_S, Assembly
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.fault_isolation import Tasks, describe, tame_library, unwrapped
from p2pfleet.adapters.network.host import Host
from p2pfleet.adapters.network.names import is_dnsaddr
from p2pfleet.core.errors import WHERE_TO_REPORT, P2pfleetError

logger = logging.getLogger(__name__)

Build = Callable[[Tasks], Assembly]


@asynccontextmanager
async def open_host(config: NetworkConfig, build: Build) -> AsyncIterator[Host]:
    """Run the host that ``build`` makes; see ``open_network``."""
    tame_library()
    for text in config.listen:
        parse_listen(text)
    for text in config.bootstrap:
        if not is_dnsaddr(text):
            parse_bootstrap(text)
    life = _Lifecycle(build)
    try:
        async with trio.open_nursery() as caller:
            caller.start_soon(life.live)
            try:
                await life.started.wait()
                assert life.host is not None
                yield life.host
            finally:
                life.stop.set()
    except BaseExceptionGroup as group:
        alone = unwrapped(group)
        if isinstance(alone, BaseExceptionGroup):
            raise
        raise alone from alone.__cause__


class _Lifecycle:
    """Runs a host in a shielded scope, so that cancelling the caller closes it cleanly."""

    def __init__(self, build: Build) -> None:
        self._build = build
        self._scope = trio.CancelScope(shield=True)
        self.stop = trio.Event()
        self.started = trio.Event()
        self.host: Host | None = None

    async def live(self) -> None:
        """Run from the first listening socket to the last closed one."""
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._deadline)
                    parts = self._build(Tasks(nursery))
                    self.host = Host(parts)
                    await parts.run(self.stop, self.started.set)
                    nursery.cancel_scope.cancel()
        except Exception as error:
            alone = unwrapped(error)
            if isinstance(alone, P2pfleetError):
                raise alone from None
            logger.error("the network failed", exc_info=True)
            raise P2pfleetError(
                f"The network stopped: {describe(error)}.",
                f"Start the node again; if it happens again, report the log. {WHERE_TO_REPORT}",
            ) from error

    async def _deadline(self) -> None:
        """Cancel whatever still runs shortly after the stop."""
        await self.stop.wait()
        await trio.sleep(CLOSE_S + 0.3)
        self._scope.cancel()
