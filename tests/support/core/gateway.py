"""A node that serves visitors' tabs."""

from __future__ import annotations

from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, only
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    GOOD,
    OUTPUT_BYTES,
    PAULA,
    manifest,
    peer,
    received,
    seal,
)
from tests.support.core.project import meet

TABS = [peer(f"tab {number}") for number in range(4)]
ROOMY = {"address": "", "memory_bytes": 2**30, "download_bytes": 2**30}


def serving(me=ALICE, tabs=1, cap=0, limits=None, **terms):
    """A gateway without slots, whose tabs were admitted to Paula's job two seconds ago."""
    bench = Bench(me, slots=0)
    bench.node.membership.terms = replace(bench.node.membership.terms, votes_a_subnet=cap)
    meet(bench, *sorted({PAULA, BOB, CAROL} - {me}))
    for number, tab in enumerate(TABS[:tabs]):
        bench.tell(ev.VisitorReady(tab, **ROOMY | (limits(number) if limits else {})))
    sealed = seal(manifest(**terms))
    job = ms.job_id(sealed)
    bench.tell(received(PAULA, sealed))
    bench.tell(ev.JobOpened(job))
    bench.wait(200)
    assert only(ef.AdmitToTabs, bench.effects) == [ef.AdmitToTabs(job)]
    bench.tell(ev.TabsAdmitted(job, ""))
    bench.wait(2_000)
    return bench, job


def handed(bench):
    """(tab, unit) for each unit that a tab got."""
    acts = [one for one in only(ef.ForVisitor, bench.effects) if isinstance(one.act, ef.Execute)]
    return [(one.peer, one.act.unit) for one in acts]


def answer(bench, job, tab, unit):
    told = bench.tell(ev.FromVisitor(tab, ev.UnitExecuted(job, unit, GOOD, OUTPUT_BYTES, 100)))
    for effect in only(ef.ForVisitor, told + bench.wait(1_000)):
        if isinstance(effect.act, ef.MakeCommitments):
            bench.tell(ev.FromVisitor(tab, bench.committed(effect.act)))
