"""Bytes of peers become events of the core, or a verdict on who sent them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio

from p2pfleet.core.errors import ACCEPT, Ignore, Malformed, Reject, Verdict
from p2pfleet.core.events import Event, ProofReceived, SnapshotReceived
from p2pfleet.core.model.ids import Digest, JobId, PeerId, sha256
from p2pfleet.core.model.job import Trust
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import Commit, CommitItem, Deliver, Proof, Sealed
from p2pfleet.core.wire.names import MAX_FRAME_BYTES, MAX_MESSAGE_BYTES
from p2pfleet.core.wire.verified import VerifiedFrame, VerifiedSnapshot
from p2pfleet.core.wire.versions import OURS
from p2pfleet.ports.network import Announced, Received
from p2pfleet.runtime import inbound
from p2pfleet.runtime.crypto.signing import open_sealed
from p2pfleet.runtime.inbound import announcement_validator, interpret
from tests.core import samples
from tests.runtime.signed_bodies import (
    BOB,
    CAROL,
    NETWORK,
    NETWORK_FILE,
    PAULA,
    closure,
    frame,
    manifest,
    snapshot,
)
from tests.support.runtime.power import StandingClock

JOB = JobId(manifest().hash)


def received(message: object) -> object:
    return interpret(Received(CAROL.peer, encode(message)), NETWORK)


def refused(result: object) -> str:
    """Why; the verdict is against the sender."""
    assert isinstance(result, tuple)
    peer, verdict = result
    assert peer == CAROL.peer
    assert isinstance(verdict, Reject)
    return verdict.reason


def forged(sealed: Sealed) -> Sealed:
    return msgspec.structs.replace(sealed, signature=bytes(64))


def test_a_trust_snapshot_is_named_by_the_hash_of_its_body() -> None:
    sealed = snapshot()

    event = received(Deliver(sealed))

    assert isinstance(event, SnapshotReceived)
    assert event.source == CAROL.peer
    assert event.snapshot == open_sealed(sealed)
    assert event.snapshot.hash == Digest(sha256(sealed.body))
    assert event.snapshot.snapshot.records[0].checks == 12


def test_a_trust_snapshot_that_its_publisher_did_not_sign_is_refused() -> None:
    body = open_sealed(snapshot())
    assert isinstance(body, VerifiedSnapshot)
    in_her_name = BOB.seal(body.snapshot)

    with pytest.raises(Malformed, match="the signer is not"):
        open_sealed(in_her_name)

    assert "the signer is not" in refused(received(Deliver(in_her_name)))
    assert "signature" in refused(received(Deliver(forged(snapshot()))))


def test_what_a_node_signs_itself_is_opened_like_what_it_hears() -> None:
    opened = open_sealed(snapshot())
    assert isinstance(opened, VerifiedSnapshot)

    assert PAULA.signed(opened.snapshot) == opened


def test_a_proof_is_two_frames_both_opened() -> None:
    first, second = frame(JOB, 0), frame(JOB, 1)

    event = received(Proof(first, second))

    assert isinstance(event, ProofReceived)
    assert event.source == CAROL.peer
    assert (event.first.sealed, event.second.sealed) == (first, second)
    assert event.first.hash == first.hash
    assert isinstance(open_sealed(first), VerifiedFrame)


def test_a_proof_of_two_frames_as_large_as_can_be_is_heard() -> None:
    def item(unit: int) -> CommitItem:
        return CommitItem(unit, 0, bytes(32))

    entries = [Commit(bytes(32), tuple(map(item, range(500, 756)))) for _ in range(3)]
    verified = open_sealed(frame(JOB))
    assert isinstance(verified, VerifiedFrame)
    large = BOB.seal(msgspec.structs.replace(verified.frame, entries=tuple(entries)))
    assert MAX_FRAME_BYTES * 9 // 10 < len(large.body) <= MAX_FRAME_BYTES

    # However large two frames are, they and what is around them fit into one message.
    around = len(encode(Proof(large, large))) - 2 * len(large.body)
    assert around + 2 * MAX_FRAME_BYTES <= MAX_MESSAGE_BYTES
    assert isinstance(received(Proof(large, large)), ProofReceived)


@pytest.mark.parametrize("other", [manifest(), closure(JOB), snapshot()])
def test_a_proof_whose_halves_are_not_frames_is_refused(other: Sealed) -> None:
    good = frame(JOB)

    for proof in (Proof(good, other), Proof(other, good), Proof(other, other)):
        assert "not made of two frames" in refused(received(proof))


def test_a_proof_with_a_forged_half_is_refused() -> None:
    good = frame(JOB)
    verified = open_sealed(good)
    assert isinstance(verified, VerifiedFrame)
    in_his_name = CAROL.seal(verified.frame)

    for bad in (forged(good), in_his_name):
        for proof in (Proof(good, bad), Proof(bad, good)):
            assert "malformed message" in refused(received(proof))


def test_half_a_proof_is_malformed() -> None:
    whole = encode(Proof(frame(JOB), frame(JOB, 1)))

    assert refused(interpret(Received(CAROL.peer, whole[:-100]), NETWORK))
    assert refused(interpret(Received(CAROL.peer, whole + b"\x00"), NETWORK))


def test_announcements_stay_manifests_and_closures() -> None:
    validate = announcement_validator(NETWORK_FILE.terms, StandingClock())

    assert validate(CAROL.peer, encode(manifest())) == ACCEPT
    assert validate(CAROL.peer, encode(manifest(trust=Trust(audit_ppm=1)))) == ACCEPT
    assert validate(CAROL.peer, encode(closure(JOB))) == ACCEPT
    for sealed in (snapshot(), frame(JOB)):
        verdict = validate(CAROL.peer, encode(sealed))
        assert verdict == Reject("neither a manifest nor a closure")
    proof = encode(Proof(frame(JOB), frame(JOB, 1)))
    assert isinstance(validate(CAROL.peer, proof), Reject)
    late = manifest(issued_ms=1, expires_ms=2)
    assert isinstance(validate(CAROL.peer, encode(late)), Ignore)
    assert isinstance(interpret(Announced(CAROL.peer, proof), NETWORK), tuple)


def test_whoever_delivers_known_bodies_without_end_is_charged_and_nothing_is_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(inbound, "BODIES_AT_ONCE", 3)
    charged: list[tuple[PeerId, Verdict]] = []
    taken: list[Event] = []

    async def main() -> None:
        send, events = trio.open_memory_channel[Received](10)
        network: Any = SimpleNamespace(events=events, report=lambda *told: charged.append(told))
        everything = trio.Event()

        async def submit(event: Event) -> None:
            taken.append(event)
            if len(taken) == 5:
                everything.set()

        for _ in range(5):
            send.send_nowait(Received(CAROL.peer, encode(Deliver(frame(JOB)))))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(inbound.receive, network, NETWORK, submit, StandingClock())
            await everything.wait()
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert [(peer, type(verdict)) for peer, verdict in charged] == [(CAROL.peer, Ignore)] * 2


def hello(record: Sealed, network=NETWORK) -> ms.Hello:
    return ms.Hello(network, OURS.oldest, OURS.newest, OURS.minor, record)


def test_a_hello_counts_only_on_this_network_and_with_the_senders_own_record() -> None:
    own, other = (one.seal(samples.record(one.peer, NETWORK).record) for one in (CAROL, BOB))
    assert received(hello(own)).record == open_sealed(own)
    for wrong in (other, snapshot(publisher=CAROL)):
        assert "not the sender's own" in refused(received(hello(wrong)))
    assert isinstance(received(hello(own, sha256(b"other")))[1], Ignore)


def test_a_body_of_the_wrong_kind_inside_a_message_is_refused() -> None:
    assert "no list of bans" in refused(received(ms.KeptBans(1, snapshot())))
    assert "another body" in refused(received(ms.Statements(0, (snapshot(),))))


@pytest.mark.parametrize(
    ("terms", "belongs", "verdict"),
    [
        ({"id": sha256(b"other")}, True, Reject),
        ({"puzzle_bits": 24}, True, Reject),
        ({}, False, Ignore),
    ],
)
def test_the_announcements_of_strangers_are_not_forwarded(terms, belongs, verdict) -> None:
    terms = msgspec.structs.replace(NETWORK_FILE.terms, **terms)
    validate = announcement_validator(terms, StandingClock(), lambda _: belongs)
    for sealed in (manifest(), closure(JOB)):
        assert isinstance(validate(CAROL.peer, encode(sealed)), verdict)
