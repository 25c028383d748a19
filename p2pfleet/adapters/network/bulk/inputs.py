"""Client and server of the inputs protocol; implements the port ``InputPeers``."""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

import trio

from p2pfleet.adapters.network.bulk.responder import encoded
from p2pfleet.adapters.network.bulk.stream_transport import Report, StreamPool, answer_on
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.rate_limits import AddressGroups, Budget
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.streams import StreamFailed, TooLong, write_with_timeout
from p2pfleet.core.errors import Malformed, Reject
from p2pfleet.core.model.ids import PeerId, short_peer
from p2pfleet.core.wire import codec
from p2pfleet.core.wire.inputs import (
    ABSENT,
    INPUTS_PROTOCOL,
    MAX_INPUTS_MESSAGE_BYTES,
    InputsRequest,
    InputStates,
)
from p2pfleet.ports.bulk import AnswerInputs

logger = logging.getLogger(__name__)

_REQUESTS_PER_S = 500.0
_IDLE_STREAMS_PER_PEER = 8


class InputsProtocol:
    """Carries the requests; ``answer`` decides them. ``costly`` says whether traffic with a peer
    passes through a publisher, which then uploads as much as if it had been asked itself."""

    def __init__(
        self,
        config: NetworkConfig,
        host: Any,
        report: Report,
        places: AddressGroups,
        costly: Callable[[PeerId], bool],
    ) -> None:
        self._config = config
        self._report = report
        self._costly = costly
        self._rates = Budget(places, _REQUESTS_PER_S, _REQUESTS_PER_S * 2)
        self.pool = StreamPool(config, host, INPUTS_PROTOCOL, _IDLE_STREAMS_PER_PEER)
        self.answer: AnswerInputs | None = None
        host.set_stream_handler(INPUTS_PROTOCOL, self._serve)

    async def ask(self, peer: PeerId, request: InputsRequest) -> tuple[int, ...]:
        """See the port ``InputPeers``."""
        absent = request.all_in(ABSENT)
        if self._costly(peer):
            return absent
        parse, seconds = partial(_states, len(absent)), self._config.blob_answer_s
        try:
            stream, states = await self.pool.request(
                peer, request, MAX_INPUTS_MESSAGE_BYTES, parse, seconds
            )
        except StreamFailed as error:
            logger.debug("asking %s for inputs: %s", short_peer(peer), error)
            return absent
        except (Malformed, TooLong) as error:
            self._report(peer, Reject(f"answer about inputs: {error}"))
            return absent
        await self.pool.keep(peer, stream)
        return states

    async def _serve(self, stream: Any) -> None:
        limit, idle_s = MAX_INPUTS_MESSAGE_BYTES, self._config.blob_idle_s
        await answer_on(stream, InputsRequest, limit, idle_s, self._reply, self._report)

    async def _reply(self, stream: Any, peer: PeerId, request: InputsRequest) -> None:
        await trio.sleep(self._rates[library_id(peer).to_bytes()].owe(1 + len(request.units) // 16))
        states = request.all_in(ABSENT)
        if self.answer is not None:
            states = await self.answer(peer, request)
        await write_with_timeout(stream, encoded(InputStates(states)), self._config.blob_chunk_s)


def _states(count: int, data: bytes) -> tuple[int, ...]:
    answer: InputStates = codec.decode(data, InputStates, MAX_INPUTS_MESSAGE_BYTES)
    if len(answer.states) != count:
        raise Malformed(f"{len(answer.states)} states instead of {count}")
    return answer.states
