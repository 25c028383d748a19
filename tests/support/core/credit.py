"""A job whose publisher issues receipts."""

from __future__ import annotations

from typing import Any

import msgspec

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.ids import JobId, Millis, PeerId, cid_of
from p2pfleet.core.model.job import Exact, FixedQuorum, Limits
from p2pfleet.core.model.network import NetworkParameters, network_terms
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.verified import VerifiedReceipt
from p2pfleet.sim.signatures import peer_of, seal, unseal

TERMS = network_terms(NetworkParameters("credit-tests", testnet=True))
PAULA, ALICE, BOB, CAROL, MALLORY = map(peer_of, ("paula", "alice", "bob", "carol", "mallory"))
WORK = 1_000_000
WALL_MS = 1_700_000_000_000
NOW = Millis(1_000_000)


def manifest(units: int = 10, work: int = WORK, lease_ms: int = 60_000) -> ms.Manifest:
    cid = cid_of(b"blob")
    return ms.Manifest(
        network=TERMS.id,
        publisher=PAULA,
        name="a job",
        model=cid,
        model_bytes=5,
        table=cid,
        table_bytes=5,
        units=units,
        total_bytes=1000,
        limits=Limits(2**20, 1000, 1000),
        comparison=Exact(),
        stop=FixedQuorum(2, 4),
        shards=1,
        lease_ms=lease_ms,
        issued_ms=WALL_MS,
        expires_ms=WALL_MS + 10**8,
        salt=bytes(16),
        work=work,
    )


MANIFEST = manifest()
JOB = JobId(seal(MANIFEST).hash)


def receipt(**changes: Any) -> ms.Receipt:
    """Three units of Alice's, one of them quick."""
    return msgspec.structs.replace(
        ms.Receipt(TERMS.id, JOB, PAULA, ALICE, 4, 3, 3 * WORK, 4 * WORK, WALL_MS), **changes
    )


def verified(body: ms.Receipt) -> VerifiedReceipt:
    found = unseal(seal(body))
    assert isinstance(found, VerifiedReceipt)
    return found


def started(me: PeerId, slots: int) -> Node:
    consent = Consent(Capability("A", bytes(32), "1.32.0"))
    node = Node.create(me, TERMS.id, slots, (), consent)
    node.handle(ev.Started(1, WALL_MS, "", ()), NOW)
    node.handle(ev.RestoreFinished(), NOW)
    return node


def greet(node: Node, peer: PeerId, now: Millis = NOW) -> list[ef.Effect]:
    node.handle(ev.PeerConnected(peer), now)
    record = unseal(
        seal(
            ms.PeerRecord(
                TERMS.id, peer, 1, WALL_MS, WALL_MS + 10**6, "", ("volunteer",), 1, (),
                Capability("A", bytes(32), "1.32.0"),
            )
        )
    )  # fmt: skip
    return node.handle(ev.HelloReceived(peer, record), now)  # type: ignore[arg-type]


def knowing(me: PeerId, slots: int = 1) -> Node:
    """A node that knows the job."""
    node = started(me, slots)
    source = me if me == PAULA else PAULA
    node.handle(ev.ManifestReceived(source, unseal(seal(MANIFEST))), NOW)  # type: ignore[arg-type]
    node.jobs[JOB].outbox.sequences[0] = 1  # it has signed a frame
    return node
