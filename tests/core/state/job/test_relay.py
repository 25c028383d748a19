"""Frames are relayed to the neighbours that follow their authors."""

from __future__ import annotations

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.wire import messages as ms
from tests.core.bench import only, working
from tests.core.samples import BOB, CAROL, DAVE, PAULA, Voter, peer


def follows(effects):
    """By neighbour, the authors and sequence numbers that it is asked to relay."""
    return {
        send.peers[0]: [(each.author, each.next_sequence) for each in send.message.positions]
        for send in only(ef.Send, effects)
        if isinstance(send.message, ms.Follow)
    }


def test_an_author_is_followed_through_the_neighbour_that_brought_its_latest_frame():
    bench, job = working()
    carol = Voter(CAROL, job.job)
    bench.hear(carol.says(ms.Claim((1,))), source=BOB)
    assert follows(bench.wait(100)) == {BOB: [(CAROL, 1)]}
    bench.hear(carol.says(ms.Claim((2,))), source=BOB)
    assert follows(bench.wait(100)) == {}
    bench.hear(carol.says(ms.Claim((3,))), source=PAULA)
    assert follows(bench.wait(100)) == {BOB: [], PAULA: [(CAROL, 3)]}
    bench.meet(CAROL)
    bench.hear(carol.says(ms.Claim((4,))))
    assert follows(bench.wait(100)) == {PAULA: []}


def test_a_follower_gets_what_it_lacks_and_then_each_new_frame_of_that_author_only():
    bench, job = working()
    bench.meet(CAROL, DAVE)
    carol, dave = Voter(CAROL, job.job), Voter(DAVE, job.job)
    bench.hear(carol.says(ms.Claim((1,))), carol.says(ms.Claim((2,))), dave.says(ms.Claim((1,))))
    request = ms.Follow(job.job, 0, (ms.AuthorPosition(CAROL, 1, 1),))
    (sent,) = only(ef.SendFrames, bench.tell(ev.FollowRequested(BOB, request)))
    assert (sent.peer, sent.author, sent.first, sent.end) == (BOB, CAROL, 1, 2)
    new = carol.says(ms.Claim((3,)))
    told = bench.hear(new, dave.says(ms.Claim((3,))))
    assert only(ef.Send, told) == [ef.Send((BOB,), ms.Deliver(new.sealed))]
    bench.tell(ev.FollowRequested(BOB, ms.Follow(job.job, 0, ())))
    assert only(ef.Send, bench.hear(carol.says(ms.Claim((4,))))) == []


def test_invented_keys_do_not_displace_an_author_that_is_followed():
    bench, job = working()
    for who in (CAROL, *(peer(str(number)) for number in range(100))):
        bench.hear(Voter(who, job.job).says(ms.Release((1,))), source=BOB)
    followed = follows(bench.wait(100))[BOB]
    assert len(followed) == ms.DIRECT_MAX
    assert (CAROL, 1) in followed
