"""The browser tabs that visit a simulated gateway. See ``TabPlan`` for what they do."""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import Digest, JobId, PeerId
from p2pfleet.sim.compute import CLAIM_WAIT_MS, OUTPUT_BYTES, READ_MS, Compute, claim_poll_ms
from p2pfleet.sim.signatures import peer_of

TABS_CLASS = "wasm"
BYTES = 2**40
RETURN_MS = (1_000, 20_000)
PUZZLE_MS = 3_000
UNEMPLOYED_MS = 6_000
"""A colluding tab takes a new key after this time without work."""
HOSTILE_KEYS = 128
"""How many keys the colluding tabs take in all: a gateway's limit for one block."""

Role = Literal["honest", "lying", "colluding", "reloading", "idle"]


class SimulatedTab(NamedTuple):
    """A visitor, as the checkers know it."""

    name: str
    honest: bool


@dataclass
class _Open:
    """An open tab. ``held`` are the units that it has not answered."""

    role: Role
    address: str
    free_at: int
    answers: int = 0
    held: list[ef.Execute] = field(default_factory=list)


class Tabs:
    """Runs the units of a machine's visitors. A tab that closes returns later with a new key.

    ``right`` gives the digest of an honest tab, and ``known`` collects all tabs for the checkers.
    """

    def __init__(
        self,
        name: str,
        compute: Compute,
        right: Callable[[JobId, int], Digest],
        known: dict[PeerId, SimulatedTab],
    ) -> None:
        self.name, self.compute, self.machine = name, compute, compute.host
        self._right, self._known = right, known
        self._arrivals = self._hostile = 0
        self._open: dict[PeerId, _Open] = {}
        self._colluders: dict[tuple[JobId, int], list[_Open]] = {}
        self._lies: dict[tuple[JobId, int], bool] = {}

    def start(self) -> None:
        """Open all tabs of the plan, replacing those from before a restart."""
        self._open.clear()
        plan, life = self.machine.kind.tabs, self.machine.life
        if plan.count or plan.colluding or plan.reloading or plan.idle:
            self.machine.tell(ev.BlocksRestored(hashlib.sha256(self.name.encode()).digest()))
        for number in range(plan.count):
            address = _address(11, number % (plan.blocks or plan.count))
            self._arrive(life, "lying" if number < plan.lying else "honest", address)
        hostile: dict[Role, int] = {
            "colluding": plan.colluding,
            "reloading": plan.reloading,
            "idle": plan.idle,
        }
        for role, count in hostile.items():
            for _ in range(count):
                self._arrive(life, role)

    def act(self, effect: ef.AdmitToTabs | ef.ForVisitor) -> None:
        """Start performing an effect for the tabs."""
        compute = self.compute
        if isinstance(effect, ef.AdmitToTabs):
            batches = compute.batches
            reason = "it has needs" if batches.needs.get(effect.job) else ""
            compute.for_job(
                effect.job, READ_MS, self.machine.tell, ev.TabsAdmitted(effect.job, reason)
            )
        elif isinstance(effect.act, ef.Execute):
            self._execute(effect.peer, effect.act)
        else:
            compute.vote(effect.act, effect.peer)

    def _arrive(self, life: int, role: Role, address: str = "") -> None:
        """Open a tab with a new key. One without an address takes the next hostile block."""
        if life != self.machine.life:
            return
        self._arrivals += 1
        if not address:
            self._hostile += 1
            address = _address(12, self._hostile % self.machine.kind.tabs.hostile_blocks)
        name = f"{self.name} tab {self._arrivals}"
        peer = peer_of(name)
        self._known[peer] = SimulatedTab(name, role == "honest")
        self._connect(life, peer, role, address)

    def _connect(self, life: int, peer: PeerId, role: Role, address: str) -> None:
        if life != self.machine.life:
            return
        kernel = self.compute.kernel
        self._open[peer] = _Open(role, address, kernel.now)
        self.machine.tell(ev.VisitorReady(peer, address, BYTES, BYTES))
        if role == "reloading":
            kernel.later(kernel.draw(self.machine.kind.tabs.reload_ms), self._reload, life, peer)
        elif role == "colluding":
            kernel.later(UNEMPLOYED_MS, self._watch, life, peer)

    def _close(self, peer: PeerId) -> _Open:
        tab = self._open.pop(peer)
        self.machine.tell(ev.VisitorGone(peer))
        for act in tab.held:
            self.compute.for_job(act.job, (0, 0), self._fail, peer, act)
        return tab

    def _fail(self, peer: PeerId, act: ef.Execute) -> None:
        fault = ev.UnitFaulted(act.job, act.unit, "killed", "the tab has closed")
        self.machine.tell(ev.FromVisitor(peer, fault))

    def _reload(self, life: int, peer: PeerId) -> None:
        if life != self.machine.life:
            return
        tab, later = self._close(peer), self.compute.kernel.later
        if self.machine.kind.tabs.keep_keys:
            later(100, self._connect, life, peer, tab.role, tab.address)
        else:
            later(100, self._arrive, life, tab.role)  # it has solved the puzzle meanwhile

    def _watch(self, life: int, peer: PeerId) -> None:
        kernel = self.compute.kernel
        if life != self.machine.life or self._hostile >= HOSTILE_KEYS:
            return
        due = self._open[peer].free_at + UNEMPLOYED_MS
        if kernel.now < due:
            kernel.at(due, self._watch, life, peer)
        else:
            kernel.later(PUZZLE_MS, self._arrive, life, self._close(peer).role)

    def _execute(self, peer: PeerId, act: ef.Execute) -> None:
        kernel, plan, tab = self.compute.kernel, self.machine.kind.tabs, self._open.get(peer)
        if tab is None:
            self.compute.for_job(act.job, (0, 0), self._fail, peer, act)
            return
        tab.held.append(act)
        if tab.role in ("reloading", "idle"):
            return
        if tab.role == "colluding":
            self._colluders.setdefault((act.job, act.unit), []).append(tab)
        took = kernel.draw(plan.colluding_ms if tab.role == "colluding" else plan.unit_ms)
        tab.free_at = max(kernel.now, tab.free_at) + took
        wait = tab.free_at - kernel.now
        self.compute.for_job(act.job, (wait, wait), self._fetch, peer, act, took)

    def _fetch(self, peer: PeerId, act: ef.Execute, took: int, waited_ms: int = 0) -> None:
        """Let a unit end once its input is here, or no longer expected."""
        if self.machine.take_input(act.job, act.unit) is None and waited_ms < CLAIM_WAIT_MS:
            wait = claim_poll_ms(waited_ms)
            self.compute.for_job(
                act.job, (wait, wait), self._fetch, peer, act, took, waited_ms + wait
            )
        else:
            self._finish(peer, act, took)

    def _finish(self, peer: PeerId, act: ef.Execute, took: int) -> None:
        machine, job, unit, tab = self.machine, act.job, act.unit, self._open.get(peer)
        kernel, plan = self.compute.kernel, machine.kind.tabs
        if tab is None:
            return
        if tab.role != "colluding" and kernel.random.random() < plan.closes:
            kernel.later(kernel.draw(RETURN_MS), self._arrive, machine.life, tab.role, tab.address)
            self._close(peer)
            return
        tab.held.remove(act)
        event: ev.UnitExecuted | ev.UnitUnavailable
        if unit in machine.disk.inputs.get(job, {}):
            tab.answers += 1
            digest = self._answer(job, unit, tab.role)
            machine.disk.outputs.setdefault(job, {})[digest] = OUTPUT_BYTES
            event = ev.UnitExecuted(job, unit, digest, OUTPUT_BYTES, took)
        else:
            event = ev.UnitUnavailable(job, unit, "nobody here has the input")
        machine.tell(ev.FromVisitor(peer, event))

    def _answer(self, job: JobId, unit: int, role: Role) -> Digest:
        """Return the right digest of the tabs' numeric class, or the liars' shared wrong one."""
        plan, lying = self.machine.kind.tabs, role == "lying"
        if role == "colluding":
            ready = sum(tab.answers > plan.honest_first for tab in self._colluders[job, unit])
            lying = self._lies.setdefault((job, unit), ready > (0 if plan.lie_alone else 1))
        right = self._right(job, unit)
        lie = hashlib.sha256(b"tabs lie" + right).digest()
        return (
            Digest(lie) if lying and int.from_bytes(lie[:4], "big") < plan.rate * 2**32 else right
        )


def _address(first: int, block: int) -> str:
    return f"/ip4/{first}.{block // 256}.{block % 256}.1"
