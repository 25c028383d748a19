"""The stand-in for the DHT on a node with ``dht = false``. It asks and answers nothing."""

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any

from p2pfleet.core.model.ids import PeerId


class NoRendezvous:
    """Has the methods of ``Rendezvous``. Each look-up ends at once, without a result."""

    def running(self) -> AbstractAsyncContextManager[None]:
        return nullcontext()

    async def find(
        self, key: bytes, mates: Sequence[PeerId] = (), thorough: bool = True
    ) -> dict[PeerId, list[str]]:
        return {}

    async def where(self, peer: PeerId) -> list[str]:
        return []

    async def put_record(self, key: str, data: bytes) -> bool:
        return False

    async def get_record(self, key: str) -> bytes | None:
        return None

    async def provide(
        self, key: bytes, mates: Sequence[PeerId] = (), thorough: bool = True
    ) -> None: ...

    async def connected(self, peer: PeerId, addresses: list[Any]) -> None: ...

    def provide_soon(self) -> None: ...

    def lost(self) -> None: ...
