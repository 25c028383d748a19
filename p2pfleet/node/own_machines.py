"""Status reports exchanged only between the machines that an owner has paired."""

import time
from collections.abc import Callable, Sequence
from typing import Final, cast

import msgspec
import trio
from msgspec.structs import asdict

from p2pfleet import __version__
from p2pfleet.adapters.network import OpenNetwork
from p2pfleet.adapters.store.machine_file import MAX_MACHINES
from p2pfleet.core.errors import Malformed, suggest, usage_error
from p2pfleet.core.model.ids import PeerId, given_peer, peer_text
from p2pfleet.core.rules.energy.metering import UJ_A_J
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.own_machines import MAX_REPORT_BYTES, MachineReport
from p2pfleet.node.receipts import credit_view
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.meter import EnergyLedger
from p2pfleet.ports.network import MachineStore, OwnMachine, PeerGone
from p2pfleet.ports.replies.node import MachineView, ReportView
from p2pfleet.ports.store import Store
from p2pfleet.runtime.activity import PAUSED
from p2pfleet.runtime.power.controller import PowerController
from p2pfleet.system.console import quote

KEEPS_S: Final = 10.0
NAME_CHARS: Final = 40
_MOST = 2**53 - 1


def with_machine(
    known: Sequence[OwnMachine], name: str, peer: str, me: PeerId
) -> tuple[OwnMachine, ...]:
    """Return ``known`` with one more machine. Raises :class:`P2pfleetError` if it is invalid."""
    found = given_peer(peer, "Run 'p2pfleet identity show' on that machine.")
    if not name.isprintable() or not 1 <= len(name.strip()) <= NAME_CHARS:
        raise usage_error(
            f"{name[:80]!r} is not a valid machine name.",
            f"Use 1 to {NAME_CHARS} printable characters, such as garage.",
        )
    if found == me:
        raise usage_error("that peer id is this machine's own.", "This machine is always listed.")
    same = next((one for one in known if name.strip() == one.name or found == one.peer), None)
    if same is not None:
        raise usage_error(
            f"{same.name} ({peer_text(same.peer)}) is already one of your machines.",
            suggest("Remove it first: {}", f"machines remove {quote(same.name)}"),
        )
    if len(known) >= MAX_MACHINES:
        raise usage_error(
            f"a node can list at most {MAX_MACHINES} other machines.",
            suggest("Remove one first: {}", "machines remove NAME"),
        )
    return (*known, OwnMachine(name.strip(), found))


def without_machine(known: Sequence[OwnMachine], name: str) -> tuple[OwnMachine, ...]:
    """Return ``known`` without the named machine. Raises :class:`P2pfleetError` if it is absent."""
    left = tuple(one for one in known if one.name != name)
    if len(left) == len(known):
        names = ", ".join(one.name for one in known) or "none"
        raise usage_error(f"there is no machine named {name[:80]!r}.", f"Known machines: {names}.")
    return left


def machine_view(machine: OwnMachine, state: str) -> MachineView:
    """Describe a machine that is in ``state``."""
    report = None if machine.report is None else cast("ReportView", asdict(machine.report))
    return {
        "name": machine.name,
        "peer": peer_text(machine.peer),
        "state": state,
        "seen_ms": machine.seen_ms,
        "report": report,
    }


class Reporter:
    """Builds this machine's report. Totals from the disk are cached for ``KEEPS_S`` seconds."""

    def __init__(
        self,
        node: Node,
        controller: PowerController,
        idle_reason: Callable[[], str],
        store: Store,
        ledger: EnergyLedger,
    ) -> None:
        self._node, self._controller, self._idle_reason = node, controller, idle_reason
        self._store, self._ledger = store, ledger
        self._began = time.monotonic()
        self._sums = (0, 0, 0)
        self._summed = -KEEPS_S

    async def report(self) -> MachineReport:
        """Return this machine's current report."""
        if time.monotonic() - self._summed >= KEEPS_S:
            self._summed = time.monotonic()
            self._sums = await trio.to_thread.run_sync(self._sum)
        units, credit, energy_j = self._sums
        node, decision = self._node, self._controller.decision
        reason = self._idle_reason()
        throttled = decision.sentence if decision.reason.code != "free" else ""
        return MachineReport(
            software=f"p2pfleet/{__version__}",
            action="pause" if reason.startswith(PAUSED) else decision.action,
            sentence=(reason or throttled)[:200],
            resumes_ms=decision.expected_ms,
            peers=min(len(node.membership.present()), 65_535),
            units=min(units, _MOST),
            credit=min(credit, _MOST),
            energy_j=min(energy_j, _MOST),
            up_s=int(time.monotonic() - self._began),
        )

    def _sum(self) -> tuple[int, int, int]:
        earned = credit_view(self._store, self._node.me)["publishers"]
        others = [each for each in earned if not each["own"]]
        taken_uj = sum(row.amount.energy_uj for row in self._ledger.days(0))
        return (
            sum(each["units"] for each in others),
            sum(each["credit"] for each in others),
            taken_uj // UJ_A_J,
        )


class OwnMachines:
    """Stores the list of the owner's other machines, and queries them."""

    def __init__(
        self,
        me: PeerId,
        store: MachineStore,
        network: OpenNetwork,
        reporter: Reporter,
        clock: Clock,
    ) -> None:
        self._me, self._store, self._network = me, store, network
        self._reporter, self._clock = reporter, clock
        self._known: tuple[OwnMachine, ...] = ()
        self._changing = trio.Lock()

    async def load(self) -> None:
        """Load the stored list. Raises :class:`P2pfleetError`."""
        self._known = await trio.to_thread.run_sync(self._store.load)
        self._accompany()

    async def add(self, name: str, peer: str) -> None:
        """Add a machine and start answering its queries. Raises :class:`P2pfleetError`."""
        await self._change(lambda known: with_machine(known, name, peer, self._me))

    async def remove(self, name: str) -> None:
        """Remove a machine and stop answering its queries. Raises :class:`P2pfleetError`."""
        await self._change(lambda known: without_machine(known, name))

    async def query(self) -> list[MachineView]:
        """Query all machines; return this one first, then each other's current or last report."""
        states: dict[PeerId, str] = {}
        heard: dict[PeerId, OwnMachine] = {}

        async def ask(machine: OwnMachine) -> None:
            try:
                data = await self._network.ask_machine(machine.peer)
                if data is None:
                    states[machine.peer] = "silent"
                    return
                report: MachineReport = decode(data, MachineReport, MAX_REPORT_BYTES)
            except PeerGone, Malformed:
                return
            states[machine.peer] = "here"
            seen_ms = self._clock.wall_ms()
            heard[machine.peer] = msgspec.structs.replace(machine, seen_ms=seen_ms, report=report)

        async with trio.open_nursery() as nursery:
            for machine in self._known:
                nursery.start_soon(ask, machine)
        if heard:
            await self._change(lambda known: tuple(heard.get(one.peer, one) for one in known))
        me = OwnMachine(
            "this machine", self._me, self._clock.wall_ms(), await self._reporter.report()
        )
        return [
            machine_view(me, "here"),
            *(machine_view(one, states.get(one.peer, "away")) for one in self._known),
        ]

    async def _change(
        self, change: Callable[[tuple[OwnMachine, ...]], tuple[OwnMachine, ...]]
    ) -> None:
        async with self._changing:
            changed = change(self._known)
            await trio.to_thread.run_sync(self._store.save, changed)
            self._known = changed
        self._accompany()

    def _accompany(self) -> None:
        self._network.accompany([one.peer for one in self._known], self._encoded_report)

    async def _encoded_report(self) -> bytes:
        return encode(await self._reporter.report())
