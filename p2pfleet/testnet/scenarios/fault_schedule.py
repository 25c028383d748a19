"""Inject a scenario's faults during its job, and check its timed expectations."""

import heapq
import random
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass

from p2pfleet.core.model.ids import JobId, parse_peer
from p2pfleet.local.cars import script_of
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.node.signals import Interruptions
from p2pfleet.ports.replies.peers import PEERS
from p2pfleet.system.signals import FREEZE, KILL, THAW
from p2pfleet.testnet.scenarios.absence import Absence
from p2pfleet.testnet.scenarios.commutes import Commutes, Trip
from p2pfleet.testnet.scenarios.condition import Condition
from p2pfleet.testnet.scenarios.groups import OF_LINKS, OPPOSITES, PUBLISHER, Deed, Event, members
from p2pfleet.testnet.scenarios.hosts import ScenarioHosts
from p2pfleet.testnet.scenarios.partitions import PartitionCheck, StoredUnitLedgers
from p2pfleet.testnet.scenarios.scenario import NetworkScenario

_SIGNALS = {
    "kill": KILL, "stop": signal.SIGTERM, "freeze": FREEZE,
    "thaw": THAW,
}  # fmt: skip


@dataclass(frozen=True)
class _Action:
    """A scheduled occurrence of ``event``, or its undoing for the nodes ``undone``."""

    event: Event
    undone: tuple[int, ...] | None = None


@dataclass(frozen=True)
class _PendingCheck:
    """An expectation that each of these nodes has ``peers`` peers by ``until_s``."""

    at_s: float
    until_s: float
    numbers: tuple[int, ...]
    peers: int


class FaultSchedule:
    """Runs the events of ``plan`` when they are due, its cars' days and its publisher's absence.

    ``publisher`` is that node's number. Callers pass the time in seconds since publication. Random
    choices use the scenario's seed.
    """

    def __init__(
        self,
        plan: NetworkScenario,
        network: LocalNetwork,
        publisher: int,
        hosts: ScenarioHosts | None,
        interruptions: Interruptions,
        note: Callable[[str], None],
    ) -> None:
        self._plan = plan
        self._network = network
        self._hosts = hosts
        self._interruptions = interruptions
        self._note = note
        self._luck = random.Random(f"stage {plan.seed}")  # noqa: S311
        self._groups = {name: tuple(numbers) for name, numbers in members(plan.groups).items()}
        self._groups[PUBLISHER] = (publisher,)
        self._due: list[tuple[float, int, _Action]] = []
        self._count = 0
        self._pending: list[_PendingCheck] = []
        self._first = len(plan.events)
        self._happened = 0
        self._job: JobId | None = None
        self._absence: Absence | None = None
        self._commutes: Commutes | None = None
        self.apart: list[PartitionCheck] = []
        self.conditions: list[Condition] = []
        for event in plan.events:
            self._push(event.at_s, _Action(event))

    @property
    def waits(self) -> bool:
        """Whether a one-off event or an expectation is still pending.

        Repeating events do not count: they and their undoing end with the job.
        """
        return bool(self._pending) or any(act.event.every_s is None for _, _, act in self._due)

    @property
    def trips(self) -> list[Trip]:
        """The cars' trips so far."""
        return [] if self._commutes is None else self._commutes.trips

    def begin(self, job: JobId, units: int) -> None:
        """Set the job, whose publication is time 0, and let the cars' day begin."""
        self._job, network = job, self._network
        if self._plan.publisher.away:
            (publisher,), books = self._groups[PUBLISHER], StoredUnitLedgers(network.folder, job)
            self._absence = Absence(
                network, publisher, units, books, self._interruptions, self._note
            )
        if cars := self._plan.car_numbers:
            assert self._hosts is not None
            network.begin_day()
            scripts = {car: script_of(network.folder(car)) for car in cars}
            self._commutes = Commutes(scripts, self._hosts.nodes, self._seen_by_entry)

    def advance(self, now_s: float) -> None:
        """Run the events that are due, and poll the pending expectations."""
        while self._due and self._due[0][0] <= now_s:
            at_s, _, act = heapq.heappop(self._due)
            self._happen(at_s, act, now_s)
        for check in list(self._pending):
            self._look(check, now_s)
        for apart in self.apart:
            apart.look(now_s)
        if self._commutes is not None:
            for text in self._commutes.advance(time.time()):
                self._note(f"{now_s:.0f} s: {text}")
        if self._absence is not None:
            self._absence.advance(now_s)

    def end(self, now_s: float) -> None:
        """Bring back a publisher that is still away, so that it can give its results."""
        if self._absence is not None:
            self._absence.end(now_s)
            self.conditions.append(self._absence.condition())

    def close(self) -> list[Condition]:
        """Return the timed expectations, failing those that are still pending."""
        for check in self._pending:
            self._judge(check, None)
        self._pending.clear()
        if self._first:
            self.conditions.append(
                Condition(
                    "every event happened before the end",
                    self._happened == self._first,
                    f"{self._happened} of {self._first}",
                )
            )
        return self.conditions

    # ---- events --------------------------------------------------------------------------

    def _push(self, at_s: float, act: _Action) -> None:
        self._count += 1
        heapq.heappush(self._due, (at_s, self._count, act))

    def _happen(self, at_s: float, act: _Action, now_s: float) -> None:
        event = act.event
        if act.undone is not None:
            self._do(OPPOSITES[event.do], event, act.undone, now_s)
            return
        numbers = self._picked(event)
        self._happened += at_s == event.at_s
        if event.for_s is not None:
            self._push(at_s + event.for_s, _Action(event, numbers))
        if event.every_s is not None:
            next_s = at_s + self._luck.uniform(*event.every_s)
            if event.until_s is None or next_s <= event.until_s:
                self._push(next_s, act)
        self._do(event.do, event, numbers, now_s)

    def _picked(self, event: Event) -> tuple[int, ...]:
        """Choose the nodes that this occurrence of the event targets."""
        named = {number for name in event.named for number in self._groups[name]}
        numbers = sorted(named | set(event.nodes))
        if event.pick and event.pick < len(numbers):
            numbers = sorted(self._luck.sample(numbers, event.pick))
        return tuple(numbers)

    def _do(self, do: Deed, event: Event, numbers: tuple[int, ...], now_s: float) -> None:
        who = ", ".join(self._called(number) for number in numbers)
        if do in OF_LINKS:
            self._change_links(do, event, numbers)
            who = " | ".join("+".join(side) for side in event.sides) if do != "heal" else ""
        elif do == "expect-peers":
            self._pending.append(_PendingCheck(now_s, now_s + event.within_s, numbers, event.peers))
            return
        elif do == "expect-certified":
            self.apart.append(self._ask_sides(event, now_s))
            who = " | ".join("+".join(side) for side in event.sides)
        else:
            for number in numbers:
                if do == "restart":
                    self._network.restart(number, self._interruptions)
                else:
                    self._network.signal(number, _SIGNALS[do])
        self._note(f"{now_s:.0f} s: {do} {who}".rstrip())

    def _change_links(self, do: Deed, event: Event, numbers: tuple[int, ...]) -> None:
        assert self._hosts is not None
        if do == "cut":
            self._hosts.internet.cut(*(self._hosts.of(side) for side in event.sides))
        elif do == "heal":
            self._hosts.internet.heal()
        else:
            everybody = (*self._hosts.nodes, self._hosts.publisher)
            for number in numbers:
                everybody[number].change(event.weather)

    def _ask_sides(self, event: Event, now_s: float) -> PartitionCheck:
        assert self._job is not None
        sides = {
            "+".join(side): [number for name in side for number in self._groups[name]]
            for side in event.sides
        }
        peers = {node.number: parse_peer(node.peer) for node in self._network.nodes if node.peer}
        books = StoredUnitLedgers(self._network.folder, self._job)
        return PartitionCheck(now_s, sides, event.units, event.rivals, peers, books)

    def _called(self, number: int) -> str:
        return PUBLISHER if (number,) == self._groups[PUBLISHER] else f"node {number}"

    # ---- expectations --------------------------------------------------------------------

    def _look(self, check: _PendingCheck, now_s: float) -> None:
        lonely = [number for number in check.numbers if self._peers(number) < check.peers]
        if not lonely or now_s >= check.until_s:
            self._pending.remove(check)
            self._judge(check, now_s if not lonely else None)

    def _judge(self, check: _PendingCheck, met_s: float | None) -> None:
        what = f"within {check.until_s - check.at_s:.0f} s from {check.at_s:.0f} s on, "
        what += ", ".join(self._called(number) for number in check.numbers)
        what += f" had {check.peers} peers"
        seen = (
            f"after {met_s - check.at_s:.1f} s"
            if met_s is not None
            else "they have " + ", ".join(str(self._peers(number)) for number in check.numbers)
        )
        self.conditions.append(Condition(what, met_s is not None, seen))

    def _seen_by_entry(self) -> dict[int, str]:
        """Return the multiaddress of each node that is connected to node 0."""
        numbers = {node.peer: node.number for node in self._network.nodes}
        reply = self._network.ask(0, PEERS.name)
        return {
            numbers[one["peer"]]: one["address"]
            for one in ([] if reply is None else PEERS.decode(reply))
            if one["peer"] in numbers
        }

    def _peers(self, number: int) -> int:
        status = self._network.status(number)
        return -1 if status is None else status["peers"]
