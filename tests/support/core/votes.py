"""Honest and false votes, as a publisher receives them."""

from __future__ import annotations

from typing import Any

from p2pfleet.core import events as ev
from p2pfleet.core.model.job import RunOptions, Trust
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.verified import VerifiedFrame, VerifiedManifest
from tests.core.bench import Bench, entries, execute, publishing, working
from tests.core.judge_bench import attend, with_ringers
from tests.core.samples import ALICE, BAD, BOB, CAROL, DAVE, GOOD, MALLORY, Poll, Voter, digest

TENTH = 100_000
BATCH = 20


def answer(unit):
    return digest(f"answer {unit}")


def batched(units=10, audit_ppm=TENTH):
    bench, job, poll = publishing(votes=(), units=units, trust=Trust(audit_ppm=audit_ppm))
    bench.seasoned(ALICE, BOB, CAROL, DAVE)
    bench.tell(ev.InputsKnown(job, (), options=RunOptions(BATCH, BATCH * units)))
    return bench, job, poll


def agrees(check):
    return "same", ()


def vote(bench, poll, units, voters=(ALICE, BOB), said=answer, check=agrees, verdict="different"):
    frames = poll.closed({who: {unit: said(unit) for unit in units} for who in voters})
    return attend(bench, bench.hear(*frames), answer, lambda *_: verdict, check)


def lie(verdict, failed=()):
    """Only a sample finds a wrong item; the screening finds a false failure."""
    return lambda check: (
        (verdict if check.items or failed else "same", failed)
        if check.digest == BAD
        else ("same", ())
    )


def caught() -> tuple[Bench, Poll, list[Any]]:
    """Mallory voted on unit 1, which waits for its lot, and has then failed the ringer 0."""
    bench, _, poll = with_ringers({0: GOOD, 2: GOOD}, audit_ppm=100_000)
    attend(bench, bench.hear(*poll.closed({who: {2: GOOD} for who in (ALICE, MALLORY)})))
    attend(bench, bench.hear(*poll.closed({who: {1: GOOD} for who in (ALICE, MALLORY)})))
    assert [bench.state(unit) for unit in (0, 1, 2)] == ["open", "certified", "settled"]
    told = attend(bench, bench.hear(*poll.closed({BOB: {0: BAD}, MALLORY: {0: BAD}})))
    return bench, poll, told


def two_answers(voter: Voter) -> tuple[VerifiedFrame, VerifiedFrame, VerifiedFrame]:
    """A commitment to unit 0, and two reveals of it that say different things."""
    made = voter.commits({0: GOOD})
    return made, voter.reveals(made), voter.reveals(made, digest=BAD)


WINDOW_MS = Trust().window_ms
FLUSH_MS = 60


def committed(units: int = 1, **how: Any) -> tuple[Bench, VerifiedManifest, ms.Commit]:
    """Alice has run unit 0 and committed to her answer."""
    bench, job = working(units=units, **how)
    execute(bench, job, 0)
    told = bench.wait(bench.node.jobs[job.job].outbox.flush_at - bench.now)
    (entry,) = [e for e in entries(told) if isinstance(e, ms.Commit)]
    return bench, job, entry
