"""The counts of a publisher's own executions in one job (``protocol/audits.md``)."""

from collections.abc import Sequence

import msgspec


class RowTally(msgspec.Struct, frozen=True, array_like=True):
    """The counts of :class:`AuditTally` in the user's rows, for a task or a table.

    Attributes:
        total: The job's rows.
        items: The settled items whose rows are counted here.
        settled: Their rows.
    """

    total: int
    items: int = 0
    settled: int = 0
    executed: int = 0
    covered: int = 0
    one_gateway: int = 0
    one_block: int = 0
    own: int = 0


class SamplingHistory(msgspec.Struct, frozen=True):
    """How densely settled results were sampled before and after the first finding.

    Attributes:
        found_ms: When that was, by the wall clock; 0 without a finding.
        block_before: The largest block of the lots that were settled before it.
        before_ms: When the last of those was settled.
        block_after: The largest block of the other lots.
    """

    found_ms: int = 0
    block_before: int = 0
    before_ms: int = 0
    block_after: int = 0

    def with_lot(self, block: int, wall_ms: int) -> SamplingHistory:
        """Add a lot that is settled at ``wall_ms``."""
        if self.found_ms:
            return msgspec.structs.replace(self, block_after=max(block, self.block_after))
        return SamplingHistory(0, max(block, self.block_before), max(wall_ms, self.before_ms))

    @classmethod
    def merged(cls, histories: Sequence[SamplingHistory]) -> SamplingHistory:
        """Join the histories of jobs. One may have kept its rate after another's finding."""
        found_ms = min((one.found_ms for one in histories if one.found_ms), default=0)
        late = [one.block_before for one in histories if 0 < found_ms < one.before_ms]
        before_ms = max(one.before_ms for one in histories)
        return cls(
            found_ms,
            max(one.block_before for one in histories),
            min(before_ms, found_ms or before_ms),
            max(late + [one.block_after for one in histories]),
        )


class AuditTally(msgspec.Struct, frozen=True, array_like=True):
    """What the publisher executed itself, and what it found.

    A batched job counts items, but not the failed ones; a refuted batch is one ``wrong`` result.

    Attributes:
        executed: Settled results that the publisher executed.
        wrong: Certified results that such an execution overturned.
        near: Results beyond the tolerance that were accepted from another numeric class. Only
            stored tallies have any: the core counts such a result as ``wrong``.
        findings: Those of ``wrong`` that the random sample found.
        covered: Units not executed here that were settled in a lot whose sample passed.
        level: How many times the sampling rate is doubled at present.
        checked: Those of ``executed`` that were single items of a batch, or whose rows were all
            drawn. The certificates of all others have ``audit``.
        skipped: Drawn results that the publisher could not execute.
        ratchet: 1 if the job asked for a bound, so that a raised sampling rate never falls.
        one_gateway: Settled results whose whole quorum came through a single gateway.
        one_block: Those whose quorum needed several visitors from one address block.
        rows: The same in rows, if the job counts them.
        own: Those of ``executed`` that the publisher computed in place of volunteers. No votes
            decided them.
        history: ``None`` before the first lot or finding, or if none was stored.
    """

    executed: int = 0
    wrong: int = 0
    near: int = 0
    findings: int = 0
    covered: int = 0
    level: int = 0
    checked: int = 0
    skipped: int = 0
    ratchet: int = 0
    one_gateway: int = 0
    one_block: int = 0
    rows: RowTally | None = None
    own: int = 0
    history: SamplingHistory | None = None

    def in_rows(self) -> AuditTally:
        """Return the tally whose results are rows."""
        rows = self.rows
        assert rows is not None
        return msgspec.structs.replace(
            self,
            executed=rows.executed,
            checked=rows.executed if rows.settled > rows.items else 0,
            covered=rows.covered,
            one_gateway=rows.one_gateway,
            one_block=rows.one_block,
            own=rows.own,
        )


COUNTS = tuple(name for name in AuditTally.__struct_fields__ if name not in ("rows", "history"))
"""The fields of :class:`AuditTally` that are numbers."""
