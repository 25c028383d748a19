"""The control methods that pause and resume the machine, and report its use of energy."""

from functools import partial
from typing import Annotated

import msgspec
import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.energy.usage import DAYS_MAX, ledger_view
from p2pfleet.node.rpc import rpc
from p2pfleet.node.service import NodeService
from p2pfleet.node.timeline import TimelineView
from p2pfleet.ports.replies.energy import DecisionView, LedgerView
from p2pfleet.runtime.power.metering import local_day
from p2pfleet.runtime.views.machine import energy_view


class EnergyMethods:
    """Its methods raise :class:`P2pfleetError`."""

    def __init__(self, node: NodeService) -> None:
        self.config = node.config
        self.clock = node.clock
        self.machine = node.machine
        self.jobs = node.jobs

    @rpc
    async def pause(self, for_ms: int | None = None) -> DecisionView:
        """Stop computing, for ``for_ms`` or until ``resume``. The pause survives a restart."""
        if for_ms is not None and for_ms <= 0:
            raise P2pfleetError("The pause duration must be positive.", "Use, for example, 2h.")
        await self.machine.controller.take_order("pause", for_ms)
        return energy_view(self.machine.controller)

    @rpc
    async def finish(self) -> DecisionView:
        """Finish the running units and start no others until ``resume``."""
        await self.machine.controller.take_order("finish")
        return energy_view(self.machine.controller)

    @rpc
    async def resume(self) -> DecisionView:
        """Compute as the energy policy allows."""
        await self.machine.controller.take_order("auto")
        return energy_view(self.machine.controller)

    @rpc
    async def energy(
        self, days: Annotated[int, msgspec.Meta(ge=1, le=DAYS_MAX)], job: str | None = None
    ) -> LedgerView:
        """Report the energy used in the last ``days`` days; see :func:`ledger_view`."""
        await self.machine.metering.sample()
        read = partial(
            ledger_view,
            self.machine.store.energy,
            self.config.meter,
            local_day(self.clock.wall_ms()),
            days=days,
            job=None if job is None else self.jobs.find_job(job),
            meter=self.machine.metering.meter,
        )
        return await trio.to_thread.run_sync(read)

    @rpc
    async def timeline(self) -> TimelineView:
        """Report when the node computed, idled or paused in the last 24 hours."""
        return self.machine.timeline.view()
