"""The parts of a job's judge, which ``judge`` and ``verdicts`` work on."""

import msgspec

from p2pfleet.core.model.ids import Digest
from p2pfleet.core.state.publisher.conduct import Conduct
from p2pfleet.core.state.publisher.disputes import Disputes
from p2pfleet.core.state.publisher.executions import Executions
from p2pfleet.core.state.publisher.items import ItemChecks
from p2pfleet.core.state.publisher.outputs import LocalOutputs
from p2pfleet.core.state.publisher.own_share import OwnShare
from p2pfleet.core.state.publisher.repeats import Repeats
from p2pfleet.core.state.publisher.settling import Settling
from p2pfleet.core.state.publisher.stalls import Stalls
from p2pfleet.core.state.publisher.trials import OutputComparison
from p2pfleet.core.wire.messages import Entry, OpenRingers, Ringer


class Ringers(msgspec.Struct):
    """The ``answers`` computed before publishing, and the ``secret`` in the manifest's hash."""

    secret: bytes = b""
    answers: dict[int, Digest] = {}
    opened: bool = False

    def open(self) -> list[Entry]:
        """Return the entry that discloses the ringers, the first time only."""
        if self.opened or not self.answers:
            return []
        self.opened = True
        return [
            OpenRingers(self.secret, tuple(Ringer(*each) for each in sorted(self.answers.items())))
        ]


class JudgeState(msgspec.Struct):
    """The judge's state, rebuilt after a restart from frames, reputation updates and the tally.

    - ``draws``: comparisons of drawn plain units with the publisher's answers.
    - ``trials``: comparisons of all answers to a unit.
    - ``audited``: units whose ``Audit`` entry is written.
    """

    settling: Settling
    outputs: LocalOutputs = msgspec.field(default_factory=LocalOutputs)
    items: ItemChecks = msgspec.field(default_factory=ItemChecks)
    executions: Executions = msgspec.field(default_factory=Executions)
    disputes: Disputes = msgspec.field(default_factory=Disputes)
    repeats: Repeats = msgspec.field(default_factory=Repeats)
    conduct: Conduct = msgspec.field(default_factory=Conduct)
    stalls: Stalls = msgspec.field(default_factory=Stalls)
    share: OwnShare = msgspec.field(default_factory=OwnShare)
    ringers: Ringers = msgspec.field(default_factory=Ringers)
    draws: dict[int, OutputComparison] = {}
    trials: dict[int, OutputComparison] = {}
    audited: dict[int, bool] = {}

    @property
    def busy(self) -> bool:
        """Whether work is under way that may still change a reputation."""
        executing = self.executions.running or self.executions.answers or self.items.running
        return bool(executing or self.draws or self.trials or self.disputes.doubted)

    def rows_waiting(self) -> int:
        """Return how many rows have a result here that is not settled yet."""
        if not self.settling.layout.counts:
            return 0
        return sum(
            self.settling.lots.size(n) for n, one in self.items.outputs.items() if not one.refuted
        )

    def tries(self, number: int) -> bool:
        """Whether a unit is queued for execution here, executing, or being compared."""
        return (
            number in self.disputes.doubted
            or number in self.settling.drawn
            or number in self.items.running
            or self.under_way(number)
        )

    def under_way(self, number: int) -> bool:
        """Whether a unit is executed outside the sample, or its answers are being compared."""
        taken = number in self.share.taken or number in self.repeats
        return taken or number in self.disputes.checking or number in self.trials

    @property
    def auditing(self) -> bool:
        """Whether an execution runs that may expose a voter: any but those of the own share."""
        running = self.executions.running
        return len(running) > len(self.share.taken) or not all(map(self.share.taken.get, running))

    @property
    def cores(self) -> int:
        """On how many cores the own share is computed: fewer than asked if memory is short."""
        share, executions = self.share, self.executions
        return min(share.cores, executions.slots) if executions.opened else share.cores

    def left_over(self) -> list[int]:
        """Return the units that the own share has left because they cannot be executed here."""
        return list(self.share.unable)
