"""The inputs protocol between two real nodes."""

from __future__ import annotations

from typing import Any

from p2pfleet.core.errors import Reject
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.wire.inputs import ABSENT, ALONE, COMING, INPUTS_PROTOCOL, InputsRequest
from tests.adapters.network.harness import meet, node, parts, trio_test

REQUEST = InputsRequest(JobId(b"\7" * 32), (3, 5), True)


@trio_test()
async def test_states_arrive_and_a_wrong_number_of_them_is_a_reject() -> None:
    async with node(1) as one, node(2, one.addresses) as other:
        await meet(one, other)
        assert await other.inputs.ask(one.peer, REQUEST) == (ABSENT, ABSENT)
        answers, asked = [(ALONE, COMING), (ALONE,)], []
        reports: list[Any] = []

        async def answer(peer: PeerId, request: InputsRequest) -> tuple[int, ...]:
            asked.append((peer, request))
            return answers.pop(0)

        one.inputs.answer = answer
        other.inputs._report = lambda peer, verdict: reports.append((peer, type(verdict)))
        assert await other.inputs.ask(one.peer, REQUEST) == (ALONE, COMING)
        assert (asked, reports) == ([(other.peer, REQUEST)], [])
        assert await other.inputs.ask(one.peer, REQUEST) == (ABSENT, ABSENT)
        assert reports == [(one.peer, Reject)]


@trio_test()
async def test_a_peer_without_the_protocol_has_nothing() -> None:
    async with node(1) as one, node(2, one.addresses) as other:
        await meet(one, other)
        del parts(one).libp2p.get_mux().handlers[INPUTS_PROTOCOL]
        assert await other.inputs.ask(one.peer, REQUEST) == (ABSENT, ABSENT)
