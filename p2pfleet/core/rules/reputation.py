"""Reputation records and their updates (``protocol/reputation.md``).

A *move* is an update from one unit of one job, made by that job's publisher. ``checks`` is the k of
the credibility rule: each passed check decays it by 1/320 and adds one, and a caught peer drops to
zero. The score shown to users is the mean of a Beta distribution over all verdicts.
"""

from __future__ import annotations

from typing import Literal

from p2pfleet.core.model.record import MILLI, Record

SERVED_FROM = 0.3
FORGETTING = 320
"""Each passed check outweighs what is forgotten until 320: the last few hundred units count."""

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
"""matched: settled with its vote. confirmed: settled without needing it, a check passed.
audited, ringer: right by the publisher's own execution. failed audit, failed ringer: the
publisher's execution says otherwise. false commitment: voted for bytes that it had not committed
to. differed: disagrees with the publisher's execution in a way that proves no fault. contradicted:
outvoted; only stores of release 0.1.0 hold it."""

DIFFERED = "differed"
EXECUTED: tuple[str, ...] = ("audited", "ringer")
PASSED: tuple[str, ...] = ("confirmed", *EXECUTED)
PROVED: tuple[str, ...] = ("failed audit", "failed ringer", "false commitment")
CAUGHT: tuple[str, ...] = ("contradicted", *PROVED)


def moved(record: Record, kind: str) -> Record:
    """The record after one move. A peer that is caught starts from nothing."""
    if kind == DIFFERED:
        return record
    if kind in CAUGHT:
        return Record(record.agreed, record.contradicted + 1, 0, record.faults)
    gained = MILLI - record.milli // FORGETTING if kind in PASSED else 0
    return Record(record.agreed + 1, record.contradicted, record.milli + gained, record.faults)


def score(record: Record) -> float:
    """The expected share of right answers, between 0 and 1; 0 once a fault is proved."""
    if record.faults:
        return 0.0
    return (record.agreed + 1) / (record.agreed + record.contradicted + 2)


def served(record: Record) -> bool:
    """Whether a node works with this peer: counts its claims, and as a publisher its votes."""
    return score(record) >= SERVED_FROM
