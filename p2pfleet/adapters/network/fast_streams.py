"""Faster libp2p streams: opened in one round trip, read and written without locks.

py-libp2p locks every access to a stream's state, which guards nothing under cooperative scheduling
but costs a scheduler pass. It also sends the greeting and the protocol name in separate round
trips.
"""

from collections.abc import Sequence
from typing import Any

import trio
from libp2p.network.connection import swarm_connection
from libp2p.network.stream.exceptions import StreamClosed, StreamEOF, StreamError, StreamReset
from libp2p.network.stream.net_stream import NetStream, StreamState
from libp2p.protocol_muxer.exceptions import MultiselectClientError, MultiselectCommunicatorError
from libp2p.protocol_muxer.multiselect_client import MULTISELECT_PROTOCOL_ID, MultiselectClient
from libp2p.stream_muxer.exceptions import MuxedStreamClosed, MuxedStreamEOF, MuxedStreamError
from libp2p.utils import encode_delim

from p2pfleet.adapters.network.patches import replace


class FastStream(NetStream):  # type: ignore[misc]
    """A libp2p stream without locks, over our multiplexer."""

    def _usable(self) -> None:
        if self._state is StreamState.RESET:
            raise StreamReset("the stream was reset")
        if self._state is StreamState.ERROR:
            raise StreamError("the stream has failed")

    async def set_state(self, state: StreamState) -> None:
        """Set the state without taking a lock."""
        self._state = state

    async def read(self, n: int | None = None) -> bytes:
        """Return at most ``n`` bytes. Raises ``StreamEOF`` at the end, and ``StreamReset``."""
        self._usable()
        try:
            data: bytes = await self.muxed_stream.read(n)
        except MuxedStreamEOF as error:
            if self._state is StreamState.CLOSE_WRITE:
                self._state = StreamState.CLOSE_BOTH
            elif self._state is StreamState.OPEN:
                self._state = StreamState.CLOSE_READ
            raise StreamEOF from error
        except MuxedStreamError as error:
            self._state = StreamState.RESET
            raise StreamReset from error
        return data

    async def write(self, data: bytes) -> None:
        """Write all of ``data``. Raises ``StreamClosed`` and ``StreamReset``."""
        self._usable()
        if self._state in (StreamState.CLOSE_WRITE, StreamState.CLOSE_BOTH):
            raise StreamClosed("the stream is closed for writing")
        try:
            await self.muxed_stream.write(data)
        except MuxedStreamClosed as error:
            raise StreamClosed from error
        except MuxedStreamError as error:
            self._state = StreamState.RESET
            raise StreamReset from error


class FastClient(MultiselectClient):  # type: ignore[misc]
    """Chooses the protocol of a new stream."""

    async def select_one_of(
        self, protocols: Sequence[str], communicator: Any, negotiate_timeout: float = 30
    ) -> str:
        """The first of ``protocols`` that the peer speaks. Raises ``MultiselectClientError``."""
        first, *others = protocols
        with trio.move_on_after(negotiate_timeout):
            greeting = encode_delim(MULTISELECT_PROTOCOL_ID.encode())
            try:
                await communicator.read_writer.write(greeting + encode_delim(first.encode()))
                if await communicator.read() != MULTISELECT_PROTOCOL_ID:
                    raise MultiselectClientError("the peer negotiates in another way")
                while await communicator.read() != first:
                    if not others:
                        raise MultiselectClientError(f"the peer does not speak {list(protocols)}")
                    first = others.pop(0)
                    await communicator.write(first)
            except MultiselectCommunicatorError as error:
                raise MultiselectClientError(f"negotiating: {error}") from error
            return first
        raise MultiselectClientError(f"no answer to {list(protocols)} in {negotiate_timeout} s")


def make_quick(host: Any) -> None:
    """Install both classes in ``host``. The stream class applies to the whole process."""
    replace(swarm_connection, "NetStream", FastStream)
    replace(host, "multiselect_client", FastClient())
