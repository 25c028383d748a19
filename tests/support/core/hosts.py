"""A project's hosts and members."""

from __future__ import annotations

from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.rules.hosts import Host
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, only
from tests.core.samples import (
    ALICE,
    BOB,
    CAPABILITY,
    NETWORK,
    OWNER,
    PAULA,
    Poll,
    description,
    digest,
    manifest,
    peer,
    record,
    seal,
    unseal,
)
from tests.support.core.custody import arrive

HOST, SECOND = peer("host"), peer("second host")
PACK, OTHER = digest("a pack"), digest("another answer")


def described(*hosts, publishers=(PAULA,), sequence=1):
    listed = tuple(Host(one, "https://a.example").entry for one in hosts)
    return unseal(
        seal(replace(description(*publishers, sequence=sequence).description, addresses=listed))
    )


def member(me, *hosts, slots=0, capability=CAPABILITY, **how) -> Bench:
    consent = Consent(capability, owner=OWNER, description=described(*(hosts or [HOST]), **how))
    roles = ("bootstrap",) if me in (HOST, SECOND) and not slots else ()
    return Bench(me, slots=slots, consent=consent, roles=roles)


def meet(bench, *peers):
    told = []
    for one in peers:
        roles = ("bootstrap",) if one in (HOST, SECOND) else ("volunteer",)
        told += bench.tell(ev.PeerConnected(one))
        told += bench.tell(ev.HelloReceived(one, record(one, roles=roles)))
    return told


def opened(bench, length=500, **how):
    job = unseal(seal(replace(manifest(**how), total_bytes=2**24)))
    bench.tell(ev.ManifestReceived(PAULA, job))
    bench.tell(ev.InputsKnown(job.job, ((PACK, length, (0,)),)))
    bench.tell(ev.JobOpened(job.job))
    return job


def hosting(**how):
    """A host that has all inputs of a job, with its publisher and two volunteers."""
    bench = member(HOST)
    meet(bench, PAULA, ALICE, BOB)
    job = opened(bench, **how)
    arrive(bench, job.job, bench.effects)
    bench.wait(2_000)
    return bench, job.job, Poll(job.job)


def ban_list(*volunteers, sequence=1, owner=OWNER):
    return unseal(seal(ms.BanList(NETWORK, owner, sequence, volunteers, (), ("11.0.0.0/24",))))


def greet(bench, one, role="bootstrap"):
    bench.tell(ev.PeerConnected(one))
    return bench.tell(ev.HelloReceived(one, record(one, roles=(role,))))


def states(told, to):
    sent = [one for one in only(ef.Send, told) if isinstance(one.message, ms.HostState)]
    return [one.message for one in sent if to in one.peers]
