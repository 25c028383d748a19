"""A fleet whose job has several shards."""

from __future__ import annotations

from p2pfleet.core.model.ids import Millis
from p2pfleet.core.rules import shards as rule
from p2pfleet.core.state.job.shards import DWELL_MS, ShardContext, Shards
from p2pfleet.core.wire.messages import ShardRow
from tests.core.cluster import Cluster
from tests.core.samples import ALICE

SALT = b"0123456789abcdef"


def fleet(seed: int, volunteers: int, work_ms: int = 300, loss: float = 0.0) -> Cluster:
    cluster = Cluster(seed, loss=loss)
    cluster.add("paula", slots=0)
    for number in range(volunteers):
        cluster.add(f"volunteer {number}", work_ms=work_ms)
    return cluster


class Desk:
    """One volunteer's view of a job of several shards."""

    def __init__(self, shards: int = 8, need: int = 2, crowd: int = 1) -> None:
        self.shards = Shards(ALICE, SALT, shards, crowd, Millis(0), DWELL_MS)
        self.need = need
        self.open = dict.fromkeys(range(shards), 5)
        self.owing: set[int] = set()
        self.order = rule.preference(SALT, shards, ALICE)

    def look(self, now: int) -> tuple[int, ...]:
        around = ShardContext(
            self.need, self.open.__getitem__, lambda shard: shard not in self.owing
        )
        self.shards.look(around, Millis(now))
        return self.shards.served

    def hear(self, now: int, **how: dict[int, int]) -> None:
        members, open_ = how["members"], how.get("open", {})
        rows = [ShardRow(s, members[s], open_.get(s, 5), 0) for s in sorted(members)]
        self.shards.hear(tuple(rows), Millis(now))
