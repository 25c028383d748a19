"""Ticket and piece requests over libp2p streams.

A stream carries any number of sequential requests, each with one reply.
"""

import math
from collections.abc import Callable
from typing import Any

import trio

from p2pfleet.adapters.network.bulk.responder import BlobResponder, encoded
from p2pfleet.adapters.network.bulk.stream_transport import Report, StreamPool, answer_on
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.rate_limits import AddressGroups, Budget
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.streams import (
    StreamFailed,
    TooLong,
    write_with_timeout,
)
from p2pfleet.core.errors import Malformed, Reject
from p2pfleet.core.model.ids import NetworkId, PeerId
from p2pfleet.core.wire import codec
from p2pfleet.core.wire.blobs import (
    BulkMessage,
    NoTicket,
    Pieces,
    PiecesRequest,
    Ticket,
    TicketRequest,
)
from p2pfleet.core.wire.names import BULK_PROTOCOL, MAX_PIECES

MAX_BULK_MESSAGE_BYTES = MAX_PIECES // 8 + 256
_QUESTIONS_PER_S = 200.0
_OTHERS_MS = 60_000
_IDLE_STREAMS_PER_PEER = 4

GiveTicket = Callable[[PeerId], Ticket | NoTicket]


class BulkControlServer:
    """Answers ticket and piece requests."""

    def __init__(
        self,
        config: NetworkConfig,
        network: NetworkId,
        answers: BlobResponder,
        ticket: GiveTicket,
        report: Report,
        places: AddressGroups,
    ) -> None:
        self._config = config
        self._network = network
        self._answers = answers
        self._ticket = ticket
        self._report = report
        self._rates = Budget(places, _QUESTIONS_PER_S, _QUESTIONS_PER_S * 2)

    async def serve(self, stream: Any) -> None:
        """The stream handler of the bulk protocol."""
        idle_s = self._config.blob_idle_s
        await answer_on(
            stream, BulkMessage, MAX_BULK_MESSAGE_BYTES, idle_s, self._reply, self._report
        )

    async def _reply(self, stream: Any, peer: PeerId, question: BulkMessage) -> None:
        await trio.sleep(self._rates[library_id(peer).to_bytes()].owe(1))
        answer = await self._answer(peer, question)
        await write_with_timeout(stream, encoded(answer), self._config.blob_chunk_s)

    async def _answer(self, peer: PeerId, question: BulkMessage) -> BulkMessage:
        match question:
            case TicketRequest(network=network):
                return self._ticket(peer) if network == self._network else NoTicket(_OTHERS_MS)
            case PiecesRequest():
                return await self._answers.pieces(peer, question)
            case _:
                raise Malformed("an unsolicited reply")


class BulkControl:
    """Sends ticket and piece requests, over reused streams."""

    def __init__(self, config: NetworkConfig, host: Any, report: Report) -> None:
        self._report = report
        self.pool = StreamPool(config, host, BULK_PROTOCOL, _IDLE_STREAMS_PER_PEER)

    async def ask(self, peer: PeerId, question: BulkMessage, seconds: float) -> BulkMessage:
        """Return the reply of ``peer``. Raises :class:`StreamFailed` on a timeout or if it lacks
        the protocol. Reports a malformed reply, and raises :class:`Malformed`."""
        limit = MAX_BULK_MESSAGE_BYTES

        def parse(data: bytes) -> BulkMessage:
            answer: BulkMessage = codec.decode(data, BulkMessage, limit)
            return answer

        with trio.move_on_after(seconds):
            try:
                stream, answer = await self.pool.request(peer, question, limit, parse, math.inf)
            except (Malformed, TooLong) as error:
                self._report(peer, Reject(f"answer about blobs: {error}"))
                raise Malformed(f"sent a malformed answer: {error}") from error
            await self.pool.keep(peer, stream)
            return answer
        raise StreamFailed("did not answer in time")

    async def pieces(self, peer: PeerId, question: PiecesRequest, seconds: float) -> Pieces:
        """Ask which pieces to fetch. Raises like :meth:`ask`."""
        answer = await self.ask(peer, question, seconds)
        if not isinstance(answer, Pieces):
            self._report(peer, Reject("the reply is not about pieces"))
            raise Malformed("sent an unexpected reply")
        return answer
