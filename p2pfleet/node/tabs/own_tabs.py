"""Put the owner's tabs under the machine's limits, and tell each why it has no work."""

from p2pfleet.ports.replies.sandbox import TabView
from p2pfleet.runtime.executor.tab_slots import TabSlot, TabSlots
from p2pfleet.runtime.power.controller import PowerController


class OwnTabs:
    """What paired devices and this machine's own browser have in common."""

    def __init__(self, slots: TabSlots, controller: PowerController) -> None:
        self.slots, self._controller = slots, controller
        self._shown: dict[TabSlot, str] = {}
        slots.watchers.append(self._explain)

    @property
    def lacking(self) -> bool:
        """Whether the machine computes only in tabs, and none is ready or merely not needed."""
        if (browser := self.slots.browser) and not (browser.failed or browser.waiting):
            return False
        return self.slots.only and not any(slot.tab.ready for slot in self.slots.present)

    @property
    def takes_units(self) -> bool:
        """Whether the energy policy lets new units start."""
        return self._controller.permission.takes_units

    async def run(self) -> None:
        """Follow the energy policy until cancelled."""
        while True:
            await self._controller.decided.wait()
            self._explain()

    async def use(self, slot: TabSlot) -> None:
        """Let a tab compute until cancelled."""
        with self.slots.holding(slot):
            while True:
                await slot.tab.changed()
                self.slots.notify()

    def view(self, slot: TabSlot) -> TabView:
        """Describe a connected tab for JSON."""
        waits = slot.local and not slot.held_bytes  # for memory
        state = "ready" if slot.working_on is None or waits else "computing"
        if self.slots.paused or not slot.tab.ready:
            state = "paused"
        job = slot.working_on if state == "computing" else None
        return {"state": state, "job": job, "gpu": slot.tab.gpu, "skips": _skips(slot) or None}

    def _explain(self) -> None:
        allowed = self._controller.permission
        reason = "" if allowed.action == "run" and allowed.takes_units else allowed.reason
        reason = reason or ("the node is paused" if self.slots.paused else "")
        before, self._shown = self._shown, {}
        for slot in self.slots.present:
            skips = _skips(slot)
            text = reason or (skips and f"a job is skipped here: {skips}")
            self._shown[slot] = text and f"{text[0].upper()}{text[1:].rstrip('.')}."
            if self._shown[slot] != before.get(slot, ""):
                slot.tab.show(self._shown[slot])


def _skips(slot: TabSlot) -> str:
    return next(reversed(slot.declined.values()), "")
