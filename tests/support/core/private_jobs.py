"""A private job, and the requests for its key."""

from __future__ import annotations

from typing import Any

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import JobId, PeerId
from tests.core.bench import Bench, only
from tests.core.samples import ALICE, BOB, CAROL, DAVE, MALLORY, PAULA, Poll

BOX = bytes(32)


def private(*chosen: PeerId, **how: Any) -> tuple[Bench, JobId, Poll]:
    """The publisher of a private job, whom everybody met."""
    bench = Bench(PAULA, slots=0)
    bench.meet(ALICE, BOB, CAROL, DAVE, MALLORY)
    job = bench.publish(**how)
    bench.tell(ev.InputsKnown(job, (), tuple(sorted(chosen))))
    return bench, job, Poll(job)


def given(effects: list[Any]) -> dict[PeerId, tuple[int, ...]]:
    return {each.peer: each.units for each in only(ef.GiveKeys, effects)}


def ask(bench: Bench, job: JobId, who: PeerId, *units: int) -> list[Any]:
    return bench.tell(ev.KeysRequested(who, job, BOX, units))
