"""Reputation: the record of a peer, and how each verdict moves it. Start reading here.

The problem
-----------
Computing every unit twice halves the network, so one vote of a reliable volunteer should suffice.
But keys are cheap. A liar can earn a good record first, can have its other keys vouch for it, and
can return under a new key when it is caught.

The invariant
-------------
A vote weighs only as much as the ``checks`` that its key has passed since it was last caught. An
honest machine never loses any for being slow, absent, outvoted or numerically different.

Why the rule keeps it
---------------------
1. Nobody can slander a peer. Each publisher keeps its own records, by class of model, from its own
   jobs alone (``state/peers/reputation.py``). It sends them to its volunteers as a signed trust
   snapshot, only so that they can predict which units need another vote.
2. Keys cannot simply vouch for each other. Agreeing with a certificate earns a check only if the
   other votes would have sufficed. In a task that weighs votes, a vote stands alone only if its key
   also has ``own`` checks, which are the publisher's executions.
3. Only proof lowers a record: the publisher's own execution, or a commitment that does not open.
   Checks are gained one by one, up to a maximum. A caught key loses all at once, in every related
   class. It then stays on probation: its vote needs a second one from a key that is not on
   probation, whatever checks it passes later.
4. A new key has no checks, so returning under one gains no weight.

A peer that lies rarely may never be caught. The audit sample bounds the share of such rows
(``rules/audit.py``); reputation does not. ``protocol/reputation.md`` has the details.
"""

from collections.abc import Container, Sequence
from typing import Final, Literal, NamedTuple

import msgspec

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.record import MILLI, Record

SERVED_FROM = 0.3
SERVED_AGAIN_MS = 3_600_000
"""So long after a peer was last caught, new jobs give it another chance, whatever its score."""
OWN_CHECKS = 10
"""The publisher's own checks that trust in a task needs at least."""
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
- contradicted: outvoted; found only in migrated stores.
"""

DIFFERED: Final = "differed"


class Change(NamedTuple):
    """What an update does: the peer has ``agreed``, has ``passed`` a check, or is ``caught``.

    With ``own``, the check was the publisher's execution.
    """

    agreed: bool = False
    passed: bool = False
    own: bool = False
    caught: bool = False


CHANGES: Final[dict[str, Change]] = {
    "matched": Change(agreed=True),
    "confirmed": Change(agreed=True, passed=True),
    "audited": Change(agreed=True, passed=True, own=True),
    "ringer": Change(agreed=True, passed=True, own=True),
    "differed": Change(),
    "contradicted": Change(caught=True),
    "failed audit": Change(caught=True),
    "failed ringer": Change(caught=True),
    "false commitment": Change(caught=True),
}
EXECUTED: Final = tuple(kind for kind, change in CHANGES.items() if change.own)
PASSED: Final = tuple(kind for kind, change in CHANGES.items() if change.passed)
CAUGHT: Final = tuple(kind for kind, change in CHANGES.items() if change.caught)
PROVED: Final = tuple(kind for kind in CAUGHT if kind != "contradicted")


def moved(record: Record, kind: str) -> Record:
    """Return the record after one update. A caught peer loses all its checks."""
    change = CHANGES[kind]
    if change.caught:
        return Record(record.agreed, record.contradicted + 1, 0, record.faults)
    if not change.agreed:
        return record
    milli = record.milli + (MILLI - record.milli // FORGETTING if change.passed else 0)
    own = record.own + change.own
    return Record(record.agreed + 1, record.contradicted, milli, record.faults, own)


def on_probation(record: Record) -> bool:
    """Whether a peer was ever caught. A liar would pass any further checks, and then lie again."""
    return bool(record.contradicted or record.catches)


def is_trusted(record: Record, checks: int) -> bool:
    """Whether a task may rest on a peer's vote alone, if its stop rule asks for ``checks``."""
    enough = record.checks >= checks and record.own >= max(OWN_CHECKS, checks)
    return enough and not on_probation(record)


class Gate(msgspec.Struct, frozen=True):
    """What a publisher requires of a result's voters, beyond the stop rule.

    Attributes:
        probation: The peers that certify nothing without another voter.
        trusted: In a task whose rule uses a snapshot, the only peers whose vote may stand alone.
    """

    probation: frozenset[PeerId] = frozenset()
    trusted: frozenset[PeerId] | None = None

    def admits(self, voters: Sequence[PeerId], visitors: Container[PeerId]) -> bool:
        """Whether these voters may certify a result."""
        if self.trusted is not None and len(voters) == 1:
            return voters[0] in self.trusted and voters[0] not in visitors
        return not self.probation.issuperset(voters)


def score(record: Record) -> float:
    """Return the expected share of correct answers (a Beta mean); 0 after a proved fault."""
    if record.faults:
        return 0.0
    return (record.agreed + 1) / (record.agreed + record.contradicted + 2)


def served(record: Record) -> bool:
    """Whether a node counts this peer's claims and, as a publisher, its votes."""
    return score(record) >= SERVED_FROM
