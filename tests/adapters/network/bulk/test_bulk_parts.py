"""The parts of the bulk channel, without hosts: certificates, tickets, blocks and messages."""

from __future__ import annotations

import hashlib
import os
import socket
import threading
from typing import Any

import pytest
import trio
from cryptography import x509
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfleet.adapters.network.bulk.responder import encoded
from p2pfleet.adapters.network.bulk.tickets import Tickets, opening
from p2pfleet.adapters.network.bulk.tls_identity import (
    OwnCertificate,
    bound_peer,
    check,
    dialling_context,
)
from p2pfleet.adapters.network.bulk.tls_socket import TlsSocket
from p2pfleet.adapters.network.streams import StreamFailed, TooLong
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import cid_of
from p2pfleet.core.wire import codec
from p2pfleet.core.wire.blobs import BlobRequest
from tests.adapters.network.harness import NETWORK, identity

# ---- certificates and tickets ------------------------------------------------------------------


def test_a_certificate_names_its_peer_and_tampering_is_detected() -> None:
    peer, sign = identity(1)
    own = OwnCertificate(peer, sign)
    shown = certificate_of(own)
    assert hashlib.sha256(shown).digest() == own.digest
    assert bound_peer(shown) == peer
    check(shown, peer, own.digest)
    for wrong in (
        (None, peer, own.digest),
        (shown, identity(2)[0], own.digest),
        (shown, peer, b""),
    ):
        with pytest.raises(Malformed):
            check(*wrong)
    with pytest.raises(Malformed, match="did not sign"):
        bound_peer(certificate_of(OwnCertificate(identity(2)[0], sign)))


def certificate_of(own: OwnCertificate) -> bytes:
    """Return the certificate that a client receives."""
    ours, theirs = socket.socketpair()

    def serve() -> None:
        with own.context.wrap_socket(theirs, server_side=True) as tls:
            tls.sendall(b".")

    thread = threading.Thread(target=serve)
    thread.start()
    with dialling_context().wrap_socket(ours) as tls:
        shown = tls.getpeercert(binary_form=True)
        tls.recv(1)  # closing earlier would break the server's last writes
    thread.join(10)
    assert shown is not None
    return shown


SHOWN = certificate_of(OwnCertificate(*identity(1)))


@given(at=st.integers(0, len(SHOWN) - 1), bit=st.integers(0, 7), cut=st.booleans())
@settings(max_examples=150, deadline=None)
def test_a_flipped_bit_or_a_truncation_invalidates_a_certificate(
    at: int, bit: int, cut: bool
) -> None:
    data = bytearray(SHOWN)
    data[at] ^= 1 << bit
    try:
        peer = bound_peer(bytes(data[:at]) if cut else bytes(data))
    except Malformed:
        return
    raise AssertionError(f"taken for one of {peer.hex()}")


def test_a_signature_has_only_one_accepted_encoding() -> None:
    """DER can declare trailing zero bits as unused, and that count is not signed."""
    peer, sign = identity(1)
    for _ in range(20):
        shown = certificate_of(OwnCertificate(peer, sign))
        assert bound_peer(shown) == peer
        at = len(shown) - len(x509.load_der_x509_certificate(shown).signature) - 1
        for unused in range(1, 8):
            with pytest.raises(Malformed):
                bound_peer(shown[:at] + bytes([unused]) + shown[at + 1 :])


@given(
    acts=st.lists(
        st.one_of(
            st.tuples(st.just("issue"), st.integers(0, 3)),
            st.tuples(st.just("redeem"), st.integers(0, 40), st.integers(0, 3)),
            st.tuples(st.just("wait"), st.floats(0.0, 12.0)),
            st.tuples(st.just("withdraw"), st.integers(0, 3)),
        ),
        max_size=40,
    )
)
@settings(max_examples=60, deadline=None)
def test_a_ticket_is_valid_once_before_its_expiry_and_only_for_its_owner(acts: list[Any]) -> None:
    now = [100.0]
    certificate = bytes(range(32))
    tickets = Tickets(certificate, 10.0, most=6, most_per_peer=3, now=lambda: now[0])
    peers = [identity(number) for number in range(4)]
    out: list[list[Any]] = []  # [ticket, owner, until, good]
    for act in acts:
        match act:
            case ("issue", owner):
                ticket = tickets.issue(peers[owner][0])
                alive = [one for one in out if one[3] and one[2] > now[0]]
                full = len(alive) >= 6 or sum(one[1] == owner for one in alive) >= 3
                assert (ticket is None) == full
                if ticket is not None:
                    out.append([ticket, owner, now[0] + 10.0, True])
            case ("redeem", number, who) if out:
                one = out[number % len(out)]
                got = tickets.redeem(opening(one[0], certificate, peers[who][1]))
                good = one[3] and one[1] == who and now[0] < one[2]
                assert got == (peers[who][0] if good else None)
                if one[1] == who:
                    one[3] = False
            case ("wait", seconds):
                now[0] += seconds
            case ("withdraw", owner):
                tickets.withdraw(peers[owner][0])
                for one in out:
                    one[3] &= one[1] != owner
        assert len(tickets) <= 6


# ---- the threads' side of a connection -----------------------------------------------------------


def pair(stall_s: float = 5) -> tuple[TlsSocket, Any]:
    """Return a client ``TlsSocket`` and the server's end of its connection."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        ours = socket.create_connection(listening.getsockname())
        theirs, _ = listening.accept()
    own = OwnCertificate(*identity(1))
    ends: list[Any] = []
    thread = threading.Thread(
        target=lambda: ends.append(own.context.wrap_socket(theirs, server_side=True))
    )
    thread.start()
    tls = TlsSocket(ours, dialling_context(), False, stall_s)
    tls.handshake()
    thread.join(10)
    return tls, ends[0]


def test_trickling_an_endless_tls_record_times_out() -> None:
    reader, writer = pair(stall_s=1)

    async def drip() -> None:
        os.write(writer.fileno(), bytes.fromhex("1703034000"))  # the head of a record of 16 KiB
        while True:
            os.write(writer.fileno(), b"x")
            await trio.sleep(0.05)

    async def read() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(drip)
            with pytest.raises(StreamFailed, match="stalled"):
                await reader.run(trio.CapacityLimiter(1), 20, reader.receive_exactly, 1)
            nursery.cancel_scope.cancel()
        reader.abort()

    with writer:
        trio.run(read)


@given(
    sizes=st.lists(st.integers(0, 70_000), max_size=6),
    block=st.integers(1, 50_000),
    missing=st.integers(0, 3),
)
@settings(max_examples=40, deadline=None)
def test_blocks_arrive_whole_and_in_order_however_the_bytes_are_split(
    sizes: list[int], block: int, missing: int
) -> None:
    reader, writer = pair()
    data = os.urandom(sum(sizes))
    length = len(data) + missing

    def write() -> None:
        at = 0
        for size in sizes:
            writer.sendall(data[at : at + size])
            at += size
        writer.close()

    thread = threading.Thread(target=write)
    thread.start()
    blocks: list[bytes] = []

    def keep(part: memoryview) -> None:
        blocks.append(bytes(part))

    if missing:
        with pytest.raises(StreamFailed):
            reader.receive_blocks(length, block, keep)
    else:
        reader.receive_blocks(length, block, keep)
        assert all(len(one) == block for one in blocks[:-1])
    assert b"".join(blocks) == data
    thread.join(10)
    reader._plain.close()


@given(said=st.binary(max_size=300))
@settings(max_examples=60, deadline=None)
def test_arbitrary_bytes_give_a_message_or_a_known_error(said: bytes) -> None:
    reader, writer = pair()
    writer.sendall(said)
    writer.close()
    length = int.from_bytes(said[:4], "big")
    try:
        message = reader.receive_message(256)
    except TooLong:
        assert len(said) >= 4
        assert not 0 < length <= 256
    except StreamFailed:
        assert len(said) < 4 or len(said) < 4 + length
    else:
        assert message == said[4 : 4 + length]
    reader._plain.close()


def test_a_request_is_framed_as_on_a_blob_stream() -> None:
    request = BlobRequest(NETWORK, cid_of(b"a blob"), 1, 2)
    data = encoded(request)
    assert int.from_bytes(data[:4], "big") == len(data) - 4
    assert codec.decode(data[4:], BlobRequest, 256) == request
