"""The browser that a node starts on its own machine, without a window.

It has one tab for the GPU, or one for each slot where it is the only sandbox (``in_browser``).
It runs only while a job has work for it or its GPU is probed, and restarts after an update.
"""

import logging
import math
import shutil
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from p2pfleet.adapters.browser import (
    current_chromium,
    fetch_engine,
    find_chromium,
)
from p2pfleet.config.devices import BROWSER_MB, TAB_MB
from p2pfleet.config.machine_share import SMALL_UNIT_MB
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.state.volunteer.fair_share import FairShare
from p2pfleet.node.tabs.gpu_probe import WRONG, probe
from p2pfleet.node.tabs.own_pages import open_tabs
from p2pfleet.node.tabs.own_tabs import OwnTabs
from p2pfleet.ports.replies.sandbox import BrowserView, GpuWork, ProbeView, TabView
from p2pfleet.ports.sandbox import ExecutionFault, Sandbox
from p2pfleet.ports.tabs import Tab, Unsuited
from p2pfleet.ports.traffic import UNLIMITED, TrafficLimit
from p2pfleet.runtime.executor.tab_slots import BrowserDemand, TabSlot
from p2pfleet.system.browsers import BROWSERS, INSTALL_ADVICE, installation, shell_platform
from p2pfleet.system.nurseries import background

log = logging.getLogger(__name__)

PROFILE: Final = "browser"
RETRY_S: Final = 120.0
LOOK_S: Final = 0.5
IDLE_S: Final = 60.0
STANDBY_S: Final = 20.0
"""How long claims are kept for a browser that is starting."""
REPROBE_S: Final = 120.0
"""After a refusal. The wait grows up to a day, which it is at once after a wrong result."""
UPDATE_S: Final = 60.0
LIFETIME_S: Final = 86_400.0
"""For updates that leave the program's file alone, as behind a snap's launcher."""
PAIR_ADVICE: Final = "Or keep a tab open in any browser: 'p2pfleet devices pair' gives its address."
_STATES: Final = ("computing", "ready", "paused")


def tab_count(config: NodeConfig) -> int:
    """Return the number of tabs: one for each slot, as far as the smallest units fit."""
    if not config.in_browser:
        return 1
    return min(config.slots, (config.units_memory_mb - BROWSER_MB) // (TAB_MB + SMALL_UNIT_MB))


def jobs_bytes(config: NodeConfig) -> int:
    """Return the memory for the jobs in all the tabs together, with what native children lend."""
    if config.in_browser:
        return max(0, config.units_memory_mb - BROWSER_MB - TAB_MB * tab_count(config)) * 2**20
    lent_mb = config.units_memory_mb if config.browser_mb and config.total_memory_mb else 0
    return max(0, config.browser_mb - BROWSER_MB + lent_mb) * 2**20


def browser_obstacle(config: NodeConfig) -> P2pfleetError | None:
    """Return why the browser cannot be started for this configuration, if that is known."""
    if not config.in_browser:
        return _gpu_obstacle(config)
    if missing := missing_browser():
        return missing
    if tab_count(config) < 1:
        least_mb = BROWSER_MB + TAB_MB + SMALL_UNIT_MB
        return usage_error(
            f"the browser for strangers' jobs needs {least_mb:,} MiB, and the limit is "
            f"{config.units_memory_mb:,} MiB.",
            f"Set total_memory_mb to {least_mb + SMALL_UNIT_MB} or more in node.toml, so that "
            "usual jobs fit too.",
        )
    return None


def missing_browser() -> P2pfleetError | None:
    """Return the error for a machine that needs a browser for strangers' jobs, if it has none."""
    if shell_platform() or find_chromium():
        return None
    return usage_error(
        f"strangers' jobs run in a browser here, and no {BROWSERS} was found.",
        f"{INSTALL_ADVICE} {PAIR_ADVICE}",
    )


def _gpu_obstacle(config: NodeConfig) -> P2pfleetError | None:
    least_mb = BROWSER_MB + SMALL_UNIT_MB
    if not config.slots:
        return usage_error(
            "the GPU would get no work, because this node is not a volunteer.",
            'Add "volunteer" to roles in node.toml, and set slots to 1 or more.',
        )
    if missing_browser():
        return usage_error(
            f"the GPU is reached through a browser, and no {BROWSERS} was found.", INSTALL_ADVICE
        )
    if config.total_memory_mb is not None and config.total_memory_mb - config.memory_mb < least_mb:
        return usage_error(
            f"the GPU's browser needs {least_mb:,} MiB, and total_memory_mb leaves "
            f"{config.total_memory_mb - config.memory_mb:,} MiB beside one unit.",
            f"Raise total_memory_mb to {config.memory_mb + least_mb} in node.toml, or lower "
            "memory_mb.",
        )
    return None


class OwnBrowser:
    """Runs the browser while jobs ask for it. Its failure never stops the node."""

    def __init__(
        self,
        config: Callable[[], NodeConfig],
        tabs: OwnTabs,
        fair_share: FairShare,
        sandbox: Sandbox,
        traffic: TrafficLimit = UNLIMITED,
    ) -> None:
        self._config, self._tabs, self._fair_share = config, tabs, fair_share
        self._sandbox, self._traffic = sandbox, traffic
        self._demand = tabs.slots.browser = BrowserDemand(config().devices.gpu)
        self._probe_at, self._reprobe_s = -math.inf, REPROBE_S
        self._slots: dict[int, TabSlot] = {}
        self._obstacle: str | None = None  # known without starting it
        self._failure: str | None = None  # of the last start
        self._fetched = False
        self._units = 0
        self._running, self._count = trio.CancelScope(), 0
        self.probe: ProbeView | None = None
        self.on_probed: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint

    @property
    def generates(self) -> bool:
        """Whether its GPU has passed the probe. ``on_probed`` is called when that changes."""
        return self.probe is not None and self.probe["passed"]

    @property
    def is_dropped(self) -> bool:
        """Whether it cannot run, or has failed the probe. ``on_probed`` follows that too."""
        return self.problem is not None or (self.probe is not None and not self.generates)

    @property
    def problem(self) -> str | None:
        """Why it cannot run, with the remedy."""
        return self._obstacle or self._failure

    def view(self) -> BrowserView:
        """Describe the browser for JSON, like a paired device: by its busiest tab.

        One that is stopped for lack of work is ready, with no tabs.
        """
        views = [self._tabs.view(slot) for slot in self._slots.values()]
        views.sort(key=lambda one: (_STATES.index(one["state"]), not one["gpu"], not one["skips"]))
        state = "away" if self.problem or self._wanted() or not self._fetched else "ready"
        absent: TabView = {
            "state": "paused" if self._tabs.slots.paused else state,
            "job": None,
            "gpu": False,
            "skips": next(reversed(self._demand.declined.values()), None),
        }
        return {
            **(views[0] if views else absent),
            "probe": self.probe,
            "gpu_work": self._gpu_work() if self._demand.tries_gpu else None,
            "tabs": len(views),
            "units": self._units + sum(slot.executed for slot in self._slots.values()),
            "problem": self.problem,
        }

    def _gpu_work(self) -> GpuWork:
        demand, total = self._demand, self._tabs.slots.all_units
        units, skipped = demand.gpu_units, next(reversed(demand.declined.values()), "")
        reason = None
        if self.problem:
            reason = "its browser cannot run"
        elif not self.generates:
            reason = "it did not pass the test" if self.probe else "it has not been tested yet"
        elif skipped or demand.gpu_note:
            reason = (
                f"{'for a job' if skipped else 'for the last job'}, {skipped or demand.gpu_note}"
            )
        elif not units:
            reason = "it is starting on a job" if self._busy() else "no job has had units for it"
        share = units / max(1, total)
        return {"units": units, "all_units": total, "share": share, "reason": reason}

    def resize(self) -> None:
        """Apply the owner's new limits: try skipped jobs again, and change the number of tabs."""
        if tab_count(self._config()) != self._count:
            self._close_tabs()
            self._running.cancel()
        if not self._slots or self._running.cancel_called:
            self._demand.declined.clear()
            self._tabs.slots.notify()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            config = self._config()
            self._running, self._count = trio.CancelScope(), tab_count(config)
            with self._running:
                try:
                    await self._prepare(config)
                except P2pfleetError as error:
                    self._obstacle = self._fail(error)
                    await self.on_probed()
                    await trio.sleep(RETRY_S)
                    continue
                self._obstacle, self._demand.failed = None, bool(self._failure)
                await self.on_probed()
                try:
                    if await self._await_work():
                        await self._run(config)
                except P2pfleetError as error:
                    self._failure = self._fail(error)
                    await self.on_probed()
                    await trio.sleep(RETRY_S)

    def _fail(self, error: P2pfleetError) -> str:
        if self.problem != str(error):
            what = "browser" if self._config().in_browser else "GPU"
            log.warning("the %s is not used: %s", what, error)
        self._demand.failed, self._demand.standby = True, False
        self._tabs.slots.notify()
        return str(error)

    async def _prepare(self, config: NodeConfig) -> None:
        """Check and download ahead of the first job, so that the owner sees a problem early."""
        if obstacle := browser_obstacle(config):
            raise obstacle
        if not (self._fetched or self._tabs.slots.paused):
            await self._program()
            # A tab would only retry, and nobody would learn why.
            await trio.to_thread.run_sync(fetch_engine, abandon_on_cancel=True)
            self._fetched = True

    async def _program(self) -> tuple[str, object]:
        """Return the browser's program, and what identifies its version."""

        def find() -> tuple[str, object]:
            program = current_chromium(self._traffic)
            return program, installation(program)

        return await trio.to_thread.run_sync(find, abandon_on_cancel=True)

    def _wanted(self) -> bool:
        demand = self._demand
        recent = trio.current_time() - demand.asked_at < IDLE_S
        waited_for = (bool(demand.waiting) or self._probe_due()) and self._tabs.takes_units
        return not self._tabs.slots.paused and (recent or waited_for)

    async def _await_work(self) -> bool:
        """Return whether to start now; else it is time to prepare again."""
        demand = self._demand
        with trio.move_on_after(RETRY_S):
            while not self._wanted():
                demand.changed = trio.Event()
                # A waiting job does not signal when the energy policy allows work again.
                with trio.move_on_after(
                    LOOK_S if demand.waiting or self._probe_due() else math.inf
                ):
                    await demand.changed.wait()
            return self._fetched
        return False

    def _close_tabs(self) -> None:
        """Give the tabs no further call, and keep the jobs' claims for the next start."""
        self._demand.standby |= any(slot.ready for slot in self._slots.values())
        for slot in self._slots.values():
            slot.closing = True
        self._tabs.slots.notify()

    def _busy(self) -> bool:
        return any(slot.working_on is not None for slot in self._slots.values())

    async def _limit_standby(self) -> None:
        with trio.move_on_after(STANDBY_S):
            while not any(slot.ready for slot in self._slots.values()):  # noqa: ASYNC110
                await trio.sleep(LOOK_S)
        if not any(slot.closing for slot in self._slots.values()):
            self._demand.standby = False
            self._tabs.slots.notify()

    async def _stop_without_work(self) -> None:
        demand, slots = self._demand, self._tabs.slots
        while not slots.paused and (self._busy() or self._wanted()):
            if self._busy() or (demand.waiting and self._tabs.takes_units):
                demand.ask()
            await trio.sleep(LOOK_S)
        log.info("stopping the browser: %s", "paused" if slots.paused else "it has no work")
        demand.asked_at = -math.inf
        self._close_tabs()
        self._running.cancel()

    async def _await_update(self, started: tuple[str, object]) -> None:
        """Return between calls, once the browser should be started anew."""
        with trio.move_on_after(LIFETIME_S), suppress(P2pfleetError):  # the next start reports it
            while await self._program() == started:
                if self._probe_due() and 0 in self._slots:  # a new browser looks for a GPU anew
                    break
                await trio.sleep(UPDATE_S)
        log.info("restarting the browser, for its newest version or to probe the GPU again")
        self._close_tabs()
        while self._busy():  # noqa: ASYNC110
            await trio.sleep(LOOK_S)
        self._close_tabs()  # those that have connected meanwhile

    async def _run(self, config: NodeConfig) -> None:
        async with background() as nursery:
            nursery.start_soon(self._limit_standby)
            nursery.start_soon(self._stop_without_work)
            await self._open_tabs(config, await self._program())

    async def _open_tabs(self, config: NodeConfig, found: tuple[str, object]) -> None:
        profile, gpu = config.data_dir / PROFILE, config.devices.gpu
        if config.in_browser:
            # It may be another browser's or, in a folder that was moved, another system's.
            await trio.to_thread.run_sync(shutil.rmtree, profile, True)
        async with open_tabs(self._count, self._serve, profile, gpu, found[0]):
            self._failure, self._demand.failed = None, False
            await self.on_probed()
            reach = "may reach the GPU's driver" if gpu else "run on the processor"
            log.info("started a browser (tabs: %d), in whose sandbox jobs %s", self._count, reach)
            await self._await_update(found)

    def _probe_due(self) -> bool:
        """Whether to probe the GPU without a job, to learn whether the node can generate."""
        return self._demand.tries_gpu and trio.current_time() >= self._probe_at

    async def _check_gpu(self, tab: Tab) -> str:
        """Probe the GPU and return its name. Raises :class:`Unsuited` if it is refused.

        Each model gets a new device, perhaps from a new driver, so no pass is remembered.
        """
        if self.generates or self._probe_due():
            await self._record(await probe(tab, self._sandbox))
        if self.probe is None or not self.generates:
            raise Unsuited(self._demand.gpu_refusal)
        return self.probe["adapter"]

    async def _record(self, found: ProbeView) -> None:
        before, self.probe, demand = self.probe, found, self._demand
        if found["passed"]:
            self._probe_at, self._reprobe_s, demand.gpu_refusal = math.inf, REPROBE_S, ""
        else:
            wait_s = LIFETIME_S if found["verdict"].startswith(WRONG) else self._reprobe_s
            self._probe_at = trio.current_time() + wait_s
            self._reprobe_s = min(LIFETIME_S, 4 * wait_s)
            demand.gpu_refusal = f"the browser uses no GPU: {found['verdict']}"
        if before is not None and before["passed"] == found["passed"]:
            return
        if found["passed"]:
            log.info("the GPU (%s) has passed its probe: %s", found["adapter"], found["verdict"])
            demand.declined.clear()
            demand.ask()  # the jobs that were refused so far are opened now
        else:
            log.warning("%s", demand.gpu_refusal)
        self._tabs.slots.notify()
        with trio.CancelScope(shield=True):  # it may end the job whose load has led here
            await self.on_probed()

    async def _serve(self, number: int, tab: Tab) -> None:
        gpu = self._demand.tries_gpu and number == 0
        while gpu and self._probe_due():
            while not tab.ready:
                await tab.changed()
            with suppress(ExecutionFault, Unsuited):
                await self._check_gpu(tab)
        slot = self._slots[number] = TabSlot(
            tab,
            self._fair_share,
            lambda: jobs_bytes(self._config()),
            tries_gpu=gpu,
            probe=partial(self._check_gpu, tab) if gpu else None,
        )
        try:
            await self._tabs.use(slot)
        finally:
            self._units += slot.executed
            if self._slots.get(number) is slot:
                del self._slots[number]
