"""The reports of hosts on their free places."""

from __future__ import annotations

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.state.node.handlers import places
from p2pfleet.core.wire import messages as ms
from tests.core.bench import only
from tests.core.samples import record
from tests.support.core.hosts import HOST, SECOND

HOSTS = HOST, SECOND


def meet(bench, *peers):
    for one in peers:
        roles = ("bootstrap",) if one in HOSTS else ("volunteer",)
        bench.tell(ev.PeerConnected(one))
        bench.tell(ev.HelloReceived(one, record(one, roles=roles)))


def report(host, spread=True, size=256, volunteers=()):
    marks = b"".join(map(places.mark, volunteers))
    return ev.PlacesReceived(host, ms.Places(size, 0, 0, 0, 0, spread, marks))


def sent(effects, kind):
    sends = [one for one in only(ef.Send, effects) if isinstance(one.message, kind)]
    return {whom: one.message for one in sends for whom in one.peers}
