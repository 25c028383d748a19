"""Let commands on other machines see and control a worker, through files in the shared folder.

The control socket cannot do that: it works only on the machine that made it.
"""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.energy import Order
from p2pfleet.core.model.ids import peer_text
from p2pfleet.node.machine import Machine
from p2pfleet.node.project.folders import LEAVING
from p2pfleet.node.workers.pool import REPORT_S, Report, order_file, report_file
from p2pfleet.runtime.power.priority import priority_view
from p2pfleet.system.lock_holder import machine_name

LOOK_S: Final = 2.0


class RemoteControl:
    """Obeys the orders in ``pool``, and keeps the worker's report up to date."""

    def __init__(self, machine: Machine, pool: Path) -> None:
        self._machine, self._orders = machine, order_file(pool)
        self._folder = machine.config.data_dir
        self._obeyed: Order | None = None

    async def obey(self) -> None:
        """Apply the pool's order if it is new. Raises :class:`P2pfleetError`."""
        order = await trio.to_thread.run_sync(self._orders.load)
        if order is not None and order != self._obeyed:
            now_ms = self._machine.clock.wall_ms()
            left_ms = None if order.until_ms is None else order.until_ms - now_ms
            await self._machine.controller.take_order(order.kind, left_ms)
            self._obeyed = order

    async def run(self) -> None:
        """Poll until cancelled, and then report that the worker has stopped."""
        machine, node = self._machine, self._machine.nodes[0].driver.node

        def report(state: str) -> Report:
            priority = priority_view(machine.config.energy)
            found = Report(
                peer_text(node.me), machine_name(), state, "waiting", machine.slots, node.executed,
                len(node.jobs),
                priority=priority["text"] if priority["standing"] == "competes" else "",
            )  # fmt: skip
            if node.roster.member(node.me):
                return replace(found, membership="member")
            return replace(found, membership="removed") if node.roster.removed(node.me) else found

        written, due_s = Report(), 0.0
        try:
            while True:
                with suppress(P2pfleetError):  # on NFS, a file that is being replaced can be stale
                    await self.obey()
                if await trio.to_thread.run_sync(os.path.exists, self._folder / LEAVING):
                    machine.restarting = True
                    machine.working.cancel()
                now = report(machine.state()["sentence"])
                if replace(now, executed=written.executed) != written or time.monotonic() > due_s:
                    await self._save(now)
                    written, due_s = now, time.monotonic() + REPORT_S
                await trio.sleep(LOOK_S)
        finally:
            with trio.CancelScope(shield=True):
                await self._save(report(""))

    async def _save(self, report: Report) -> None:
        with suppress(P2pfleetError):  # the node itself reports a full disk
            dated = replace(report, at_ms=self._machine.clock.wall_ms())
            await trio.to_thread.run_sync(report_file(self._folder).save, dated)
