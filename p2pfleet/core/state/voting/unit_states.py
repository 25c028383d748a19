"""The quorum: the states of a unit, and the transitions between them. Start reading here.

The problem
-----------
Strangers compute the units. Any of them may be wrong, may copy another's answer, or may leave. No
server counts their votes, and frames reach each node in another order.

The invariant
-------------
A row reaches the user only from a *settled* unit, and a settled unit has a certificate that held
when it settled. A certificate holds if the publisher has executed the unit itself, or if the votes
for its result satisfy the job's stop rule (``rules/certificate.py``) and the publisher accepts
their voters (``Gate`` in ``rules/reputation.py``).

Why the rule keeps it
---------------------
1. Votes cannot be copied. A volunteer first commits to its output, and reveals it later. One such
   round is an *attempt*. Two votes of one attempt count together only if each voter had the other's
   commitment before it revealed.
2. Nothing is counted incrementally. Until a unit is final, ``decision.decide`` derives its state
   from all votes that count now, after every change. So the order of frames does not matter. When
   a voter is caught, the publisher drops its votes and decides its units again. A certified unit
   then keeps a certificate only if the remaining votes suffice, and otherwise needs more votes.
   Volunteers do the same once the publisher asks for that unit, since it may have settled already.
3. Only the publisher's state is the job's result. Its judge (``publisher/judge.py``) settles a
   certified unit after it has fetched the output, has checked that the voters committed to those
   bytes, and has audited a random sample of units. At a volunteer, a unit settles only if the
   publisher has signed its own execution of it.
4. No transition leaves *settled*. If all its voters are caught later, its result is void
   (``ReputationTable.voids``). A task, which is a series of jobs over one table, then computes the
   row again in a further job. The result of a single job stays in its output.

When votes cannot decide a unit, volunteers mark it *failed* and stop working on it. The publisher
does not: it executes the unit itself. Its own unit fails only if that execution fails, or if the
job runs out of time or budget.
"""

from typing import Final, Literal

UnitState = Literal["open", "contested", "certified", "settled", "failed"]

UnitEvent = Literal["holds", "falls short", "splits", "gives up", "is accepted", "is wanted"]
"""What has happened to a unit.

- holds: a result has a certificate, which may replace another.
- falls short: no result has enough votes.
- splits: none has enough, there are several, and one had a certificate or two have a quorum.
- gives up: no result can be had.
- is accepted: the certified result has passed the publisher's checks.
- is wanted: the publisher asks for another replica, or a peer that answered begins or ceases to
  count.
"""

_PROVISIONAL: Final[dict[UnitEvent, UnitState]] = {
    "holds": "certified",
    "falls short": "open",
    "splits": "contested",
    "gives up": "failed",
}
TRANSITIONS: Final[dict[UnitState, dict[UnitEvent, UnitState]]] = {
    "open": _PROVISIONAL,
    "contested": _PROVISIONAL,
    "certified": {**_PROVISIONAL, "is accepted": "settled"},
    "settled": {},
    "failed": {"is wanted": "open"},
}
"""The next state by state and event. Any other pair is a bug."""

FINAL: Final[tuple[UnitState, ...]] = ("settled", "failed")
"""Votes do not change these states."""
DECIDED: Final[tuple[UnitState, ...]] = ("certified", *FINAL)
"""These states need no further volunteer."""
