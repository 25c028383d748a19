"""Test that a volunteer with credit in a job reports its spending to the publisher at the end."""

from __future__ import annotations

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Accept, Ignore, Reject
from p2pfleet.core.rules.spending import bound_uj
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire import messages as ms
from p2pfleet.sim.signatures import peer_of, seal, unseal
from tests.support.core.credit import (
    JOB,
    MANIFEST,
    NOW,
    PAULA,
    TERMS,
    WALL_MS,
    greet,
    knowing,
    receipt,
    started,
    verified,
)

ALICE, BOB = peer_of("alice"), peer_of("bob")
TELL = ef.TellSpent(PAULA, JOB, bound_uj(MANIFEST))


def closed(node: Node) -> list[ef.Effect]:
    """The job's publisher says that it is over."""
    closure = seal(ms.Closure(TERMS.id, JOB, PAULA, True, WALL_MS))
    return node.handle(ev.ClosureReceived(PAULA, unseal(closure)), NOW)  # type: ignore[arg-type]


def test_who_earned_something_tells_the_publisher_when_the_job_is_over() -> None:
    node = knowing(ALICE)
    assert TELL not in node.handle(ev.ReceiptReceived(PAULA, verified(receipt())), NOW)
    assert closed(node).count(TELL) == 1
    # The word may have been lost: it is said again when the publisher sends the receipt again.
    again = node.handle(ev.ReceiptReceived(PAULA, verified(receipt())), NOW)
    assert again.count(TELL) == 1
    # Not when somebody else does.
    assert TELL not in node.handle(ev.ReceiptReceived(BOB, verified(receipt())), NOW)


def test_who_earned_nothing_tells_nothing_until_it_has() -> None:
    node = knowing(ALICE)
    assert TELL not in closed(node)
    assert TELL not in node.handle(ev.ReceiptReceived(PAULA, verified(receipt(peer=BOB))), NOW)
    assert TELL in node.handle(ev.ReceiptReceived(PAULA, verified(receipt())), NOW)


def verdict_on(node: Node, step: int = 20) -> object:
    effects = node.handle(ev.SpentReceived(ALICE, JOB, step, True), NOW)
    report = effects[-1]
    assert isinstance(report, ef.Report)
    assert report.peer == ALICE
    assert (effects[:-1] == [ef.SaveSpent(JOB, ALICE, step, True)]) == (
        type(report.verdict) is Accept
    )
    return type(report.verdict)


def test_a_publisher_keeps_what_can_be_and_refuses_what_cannot() -> None:
    publisher = knowing(PAULA, slots=0)
    greet(publisher, ALICE)
    assert verdict_on(publisher) is Ignore, "the job goes on"
    assert TELL not in closed(publisher)
    assert verdict_on(publisher) is Accept
    # 10 units of a second, a kilowatt each: 10 kJ, which is step 54.
    assert verdict_on(publisher, 54) is Accept
    assert verdict_on(publisher, 55) is Reject
    assert verdict_on(started(PAULA, 0)) is Ignore, "the job is unknown"
    volunteer = knowing(BOB)
    assert verdict_on(volunteer) is Reject, "it is nobody else's affair"
