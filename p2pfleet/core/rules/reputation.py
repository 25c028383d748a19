"""Reputation records and their updates (``protocol/reputation.md``).

A job's publisher makes one update per unit and peer. ``checks`` is the k of the credibility rule:
each passed check decays it by 1/320 and adds one, and a caught peer drops to zero. The score shown
to users is the mean of a Beta distribution over all verdicts.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Literal

import msgspec

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.record import MILLI, Record

SERVED_FROM = 0.3
SERVED_AGAIN_MS = 3_600_000
"""So long after a peer was last caught, new jobs give it another chance, whatever its score."""
OWN_CHECKS = 10
"""The publisher's own checks that trust in a task needs at least. Each catch doubles them."""
FORGETTING = 320
"""Checks converge to this value, so only the last few hundred count."""

Kind = Literal[
    "matched",
    "confirmed",
    "audited",
    "ringer",
    "contradicted",
    "failed audit",
    "failed ringer",
    "false commitment",
    "differed",
]
"""The kinds of update.

- matched: the unit settled with this vote. confirmed: without needing it, which passes a check.
- audited, ringer: the publisher's own execution agreed. failed audit, failed ringer: it did not.
- false commitment: the peer voted for bytes that it had not committed to.
- differed: a mismatch with the publisher's execution that proves no fault.
- contradicted: outvoted; found only in stores of release 0.1.0.
"""

DIFFERED = "differed"
EXECUTED: tuple[str, ...] = ("audited", "ringer")
PASSED: tuple[str, ...] = ("confirmed", *EXECUTED)
PROVED: tuple[str, ...] = ("failed audit", "failed ringer", "false commitment")
CAUGHT: tuple[str, ...] = ("contradicted", *PROVED)


def moved(record: Record, kind: str) -> Record:
    """Return the record after one update. A caught peer loses all its checks."""
    if kind == DIFFERED:
        return record
    if kind in CAUGHT:
        return Record(record.agreed, record.contradicted + 1, 0, record.faults)
    gained = MILLI - record.milli // FORGETTING if kind in PASSED else 0
    own = record.own + (kind in EXECUTED)
    return Record(record.agreed + 1, record.contradicted, record.milli + gained, record.faults, own)


def on_probation(record: Record) -> bool:
    """Whether a peer was caught, and has not passed enough of the publisher's checks since."""
    return bool(record.contradicted or record.catches) and record.own < _own_checks(record)


def is_trusted(record: Record, checks: int) -> bool:
    """Whether a task may rest on a peer's vote alone, if its stop rule asks for ``checks``."""
    return record.checks >= checks and record.own >= max(_own_checks(record), checks)


def _own_checks(record: Record) -> int:
    return OWN_CHECKS << min(record.catches, 32)


class Gate(msgspec.Struct, frozen=True):
    """What a publisher requires of a result's voters, beyond the stop rule.

    Attributes:
        probation: The peers that certify nothing without another voter.
        trusted: In a task that weighs votes, the only peers whose vote may stand alone.
    """

    probation: frozenset[PeerId] = frozenset()
    trusted: frozenset[PeerId] | None = None

    def admits(self, voters: Sequence[PeerId], visitors: Container[PeerId]) -> bool:
        """Whether these voters may certify a result."""
        if self.trusted is not None and len(voters) == 1:
            return voters[0] in self.trusted and voters[0] not in visitors
        return not self.probation.issuperset(voters)


def score(record: Record) -> float:
    """Return the expected share of correct answers; 0 after a proved fault."""
    if record.faults:
        return 0.0
    return (record.agreed + 1) / (record.agreed + record.contradicted + 2)


def served(record: Record) -> bool:
    """Whether a node counts this peer's claims and, as a publisher, its votes."""
    return score(record) >= SERVED_FROM
