"""Per-publisher CPU accounts for the rule in ``rules/fair_share``.

A unit's duration is unknown when it starts, so it is charged an estimate from its publisher's
recent units. The charge is corrected when it ends.
"""

from collections.abc import Collection, Mapping
from typing import Final

import msgspec

from p2pfleet.core.model.choice import PUBLISHERS_MAX
from p2pfleet.core.model.ids import NetworkId, PeerId
from p2pfleet.core.rules.rates import fair_share as rules

FIRST_MS: Final = 1_000.0


class Account(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A publisher's lead over the next one to be served (CPU time at weight 1), and its total."""

    ahead_ms: float
    used_ms: float


class Run(msgspec.Struct, frozen=True):
    """A unit that has a slot: its publisher, and the estimate that was charged for it.

    With several projects, the charge is the project's and ``within`` has the publisher's.
    """

    publisher: PeerId
    charged_ms: float
    within: Run | None = None


class FairShare:
    """Weighted fair queuing of publishers. Times are milliseconds of one core.

    ``weights`` come from the owner; the default is 1. A publisher *has work* while it has more
    calls of :meth:`enter` than of :meth:`leave`.
    """

    def __init__(self, weights: Mapping[PeerId, int] | None = None) -> None:
        self.weights = dict(weights or {})
        self._tags: dict[PeerId, float] = {}
        self._floor = 0.0
        self._here: dict[PeerId, int] = {}
        self._unit_ms: dict[PeerId, float] = {}
        self._load_ms: dict[PeerId, float] = {}
        self._used_ms: dict[PeerId, float] = {}

    # ---- who has work ------------------------------------------------------------------------

    def enter(self, publisher: PeerId) -> None:
        """Count one more runnable unit of a publisher."""
        if publisher not in self._here:
            self._tags[publisher] = rules.entering(self._tags.pop(publisher, None), self._lowest())
            self._here[publisher] = 0
            self._forget()
        self._here[publisher] += 1

    def leave(self, publisher: PeerId) -> None:
        """Count one runnable unit less."""
        self._lowest()
        self._here[publisher] -= 1
        if not self._here[publisher]:
            del self._here[publisher]

    def _lowest(self) -> float:
        """Return the lowest tag among the publishers with work; it never falls."""
        tags = [self._tags[peer] for peer in self._here]
        self._floor = max(self._floor, min(tags, default=self._floor))
        return self._floor

    def _forget(self) -> None:
        gone = [peer for peer in self._tags if peer not in self._here]
        for peer in gone[: max(0, len(self._tags) - PUBLISHERS_MAX)]:  # the longest away first
            for table in (self._tags, self._unit_ms, self._load_ms, self._used_ms):
                table.pop(peer, None)

    # ---- slots -------------------------------------------------------------------------------

    def next(self, waiting: Collection[PeerId], warm: Collection[PeerId] = ()) -> PeerId:
        """Return which of the ``waiting`` publishers, who all have work, gets the free slot."""
        return rules.next_publisher(self._tags, waiting, warm, self._load_ms)

    def begin(self, publisher: PeerId) -> Run:
        """Charge the estimate for a unit that gets a slot."""
        expected = self._unit_ms.get(publisher, FIRST_MS)
        self._charge(publisher, expected)
        return Run(publisher, expected)

    def loaded(self, publisher: PeerId, load_ms: float) -> None:
        """Note how long it took to start a child process and load a publisher's model."""
        self._load_ms[publisher] = load_ms

    def end(self, run: Run, used_ms: float) -> None:
        """Correct the charge for a unit that had its slot for ``used_ms``."""
        publisher = run.publisher
        self._charge(publisher, used_ms - run.charged_ms)
        self._used_ms[publisher] = self._used_ms.get(publisher, 0.0) + used_ms
        self._unit_ms[publisher] = 0.8 * self._unit_ms.get(publisher, used_ms) + 0.2 * used_ms

    def _charge(self, publisher: PeerId, ms: float) -> None:
        weight = self.weights.get(publisher, 1)
        self._tags[publisher] = rules.charged(self._tags[publisher], ms, weight)

    # ---- over a restart ----------------------------------------------------------------------

    @property
    def accounts(self) -> dict[PeerId, Account]:
        """The account of each publisher."""
        lowest = self._lowest()
        return {
            peer: Account(tag - lowest, self._used_ms.get(peer, 0.0))
            for peer, tag in self._tags.items()
        }

    def restore(self, accounts: Mapping[PeerId, Account]) -> None:
        """Continue from stored accounts. Call it before the first unit."""
        self._tags = {peer: account.ahead_ms for peer, account in accounts.items()}
        self._used_ms = {peer: account.used_ms for peer, account in accounts.items()}


class ProjectShares(FairShare):
    """Two levels of fair queuing: among projects, and among each project's publishers.

    A publisher is named by its network's id followed by its key. ``weights`` and ``accounts`` are
    the projects', by network id, so a project gains nothing by having many publishers.
    """

    def __init__(self) -> None:
        super().__init__()
        self._projects: dict[bytes, FairShare] = {}

    def publishers(self, project: NetworkId | bytes) -> FairShare:
        """Return the queue of a project's publishers."""
        if project not in self._projects:
            self._projects[project] = FairShare()
        return self._projects[project]

    def enter(self, publisher: PeerId) -> None:
        project, key = _split(publisher)
        super().enter(project)
        self.publishers(project).enter(key)

    def leave(self, publisher: PeerId) -> None:
        project, key = _split(publisher)
        super().leave(project)
        self.publishers(project).leave(key)

    def next(self, waiting: Collection[PeerId], warm: Collection[PeerId] = ()) -> PeerId:
        pairs = [[_split(one) for one in names] for names in (waiting, warm)]
        project = super().next(*({one for one, _ in some} for some in pairs))
        keys = ([key for one, key in some if one == project] for some in pairs)
        return PeerId(project + self.publishers(project).next(*keys))

    def begin(self, publisher: PeerId) -> Run:
        project, key = _split(publisher)
        charged_ms = super().begin(project).charged_ms
        return Run(publisher, charged_ms, self.publishers(project).begin(key))

    def loaded(self, publisher: PeerId, load_ms: float) -> None:
        project, key = _split(publisher)
        super().loaded(project, load_ms)
        self.publishers(project).loaded(key, load_ms)

    def end(self, run: Run, used_ms: float) -> None:
        assert run.within is not None
        project, _ = _split(run.publisher)
        super().end(Run(project, run.charged_ms), used_ms)
        self.publishers(project).end(run.within, used_ms)


def _split(publisher: PeerId) -> tuple[PeerId, PeerId]:
    return PeerId(publisher[:32]), PeerId(publisher[32:])
