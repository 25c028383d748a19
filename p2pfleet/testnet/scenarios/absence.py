"""Stop a scenario's publisher, and start it again when the volunteers have certified every unit."""

import signal
from collections.abc import Callable

from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.node.signals import Interruptions
from p2pfleet.system.sessions import is_alive
from p2pfleet.testnet.scenarios.condition import Condition
from p2pfleet.testnet.scenarios.partitions import UnitLedgers

LOOK_EVERY_S = 2.0


class Absence:
    """The absence of node ``publisher``, which begins with the first :meth:`advance`.

    Times are seconds since publication. A unit is certified once any other node's ledger says so.
    """

    def __init__(
        self,
        network: LocalNetwork,
        publisher: int,
        units: int,
        ledgers: UnitLedgers,
        interruptions: Interruptions,
        note: Callable[[str], None],
    ) -> None:
        self._network, self._publisher, self._units = network, publisher, units
        self._ledgers, self._interruptions, self._note = ledgers, interruptions, note
        self._is_stopped = False
        self._left_s: float | None = None
        self._back_s: float | None = None
        self._looked_s = 0.0
        self._certified: set[int] = set()
        self._certified_before = 0

    def advance(self, now_s: float) -> None:
        """Take the next step that is due."""
        if self._back_s is not None:
            return
        if not self._is_stopped:
            self._is_stopped = True
            self._network.signal(self._publisher, signal.SIGTERM)
        elif self._left_s is None:
            if not self._runs():
                self._look(now_s)
                self._left_s, self._certified_before = now_s, len(self._certified)
                self._note(f"{now_s:.0f} s: the publisher's process has ended")
        elif self._runs():  # an event has restarted it
            self._back_s = now_s
        elif now_s >= self._looked_s + LOOK_EVERY_S:
            self._look(now_s)
            if len(self._certified) == self._units:
                self.end(now_s)

    def end(self, now_s: float) -> None:
        """Start the publisher again, unless it is back."""
        if self._back_s is None:
            self._back_s = now_s
            self._note(
                f"{now_s:.0f} s: {len(self._certified)} of {self._units} units are certified; "
                "the publisher returns"
            )
            self._network.restart(self._publisher, self._interruptions)

    def condition(self) -> Condition:
        """Judge the absence, after :meth:`end`."""
        what = "the publisher was gone from the job's first half until every unit was certified"
        if self._left_s is None:
            return Condition(what, False, "its process did not end")
        return Condition(
            what,
            2 * self._certified_before < self._units == len(self._certified),
            f"no process from {self._left_s:.0f} s to {self._back_s:.0f} s, while the certified "
            f"units rose from {self._certified_before} to {len(self._certified)} of {self._units}",
        )

    def _runs(self) -> bool:
        process = self._network.nodes[self._publisher].process
        return process is not None and is_alive(process)

    def _look(self, now_s: float) -> None:
        self._looked_s = now_s
        for node in self._network.nodes:
            if node.number != self._publisher:
                lines = self._ledgers.ledger(node.number)
                self._certified.update(unit for unit, line in lines.items() if line.digest)
