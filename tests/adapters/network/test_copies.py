"""Two processes with one key find each other, and nothing else raises that alarm."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from multiaddr import Multiaddr

from p2pfleet.adapters.network import duplicate_key as copies
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.nat.circuit import finish
from p2pfleet.adapters.network.streams import open_stream, read_exactly
from p2pfleet.core.wire.names import COPIES_PROTOCOL
from tests.adapters.network.harness import NETWORK, identity, meet, node, part, parts, trio_test
from tests.support.network.fakes import KEY, Gate
from tests.support.waiting import until


def way(host: Any) -> str:
    return str(host.addresses[0].partition("/p2p/")[0])


async def challenged(witness: Any, peer: Any) -> tuple[Any, bytes]:
    stream = await open_stream(parts(witness).libp2p, library_id(peer.peer), COPIES_PROTOCOL)
    return stream, await read_exactly(stream, copies.CHALLENGE_BYTES)


async def answer(stream: Any, challenge: bytes, reply: bytes | None = None) -> None:
    """Pass on ``challenge`` and then ``reply``, which by default is the node's own answer."""
    await stream.write(challenge)
    own = await read_exactly(stream, copies.ANSWER_BYTES)
    await stream.write(reply or own)
    await finish(stream)


def signed(number: int, challenge: bytes, network: bytes = NETWORK) -> bytes:
    process = bytes(copies.PROCESS_BYTES)
    return process + identity(number)[1](b"p2pfleet-copies-1:" + network + challenge + process)


@trio_test()
async def test_a_common_peer_alerts_both_copies_and_the_alarm_ends_when_one_stops(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(copies, "REPEAT_S", 0.05)
    async with node(1) as witness, node(2, witness.addresses) as original:
        await meet(witness, original)
        async with node(2, witness.addresses) as copy:
            await until(lambda: original.copied and copy.copied)
            monkeypatch.setattr(copies, "PROOF_LIFE_S", 0.3)
            await until(lambda: parts(original).copies._proven_until < trio.current_time() + 1)
        await until(lambda: not original.copied and not parts(witness).copies._introducing)
        assert not witness.copied


@trio_test()
async def test_the_process_that_remains_gets_a_new_session() -> None:
    async with node(1) as witness, node(2, witness.addresses) as first:
        await meet(witness, first)
        async with node(2, witness.addresses) as second:
            await until(lambda: second.copied)
        await part(witness, first.peer)
        await meet(witness, first)


@trio_test()
async def test_a_peer_cannot_raise_the_alarm_without_a_fresh_signature_of_the_nodes_key() -> None:
    async with node(1) as witness, node(2, witness.addresses) as alone:
        await meet(witness, alone)
        stream, earlier = await challenged(witness, alone)
        await answer(stream, earlier)  # its own answer to its own challenge
        for reply in (
            lambda fresh: signed(1, fresh),
            lambda fresh: signed(2, earlier),
            lambda fresh: signed(2, fresh, bytes(32)),
            lambda fresh: bytes(copies.ANSWER_BYTES),
        ):
            stream, challenge = await challenged(witness, alone)
            await answer(stream, challenge, reply(challenge))
        assert not alone.copied
        stream, challenge = await challenged(witness, alone)
        await answer(stream, challenge, signed(2, challenge))
        await until(lambda: alone.copied)


@pytest.mark.parametrize("closed", [False, True])
@trio_test()
async def test_on_the_lan_only_a_handshake_with_another_process_counts(closed: bool) -> None:
    how: Any = {"gate": Gate(1, 2), "swarm_key": KEY} if closed else {}
    async with node(1, **how) as one, node(1, **how) as copy, node(2, **how) as other:
        for innocent in (way(one), way(other)):
            assert not await parts(one).copies._is_copy(Multiaddr(innocent))
        parts(one).heard_on_lan(one.peer, [way(copy)])
        await until(lambda: one.copied)
