"""The network port of a node without peers. It opens no socket and needs no libp2p."""

from collections.abc import Awaitable, Callable, Sequence

import trio

from p2pfleet.core.effects import PeerTarget
from p2pfleet.core.errors import Verdict
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.wire.inputs import ABSENT, InputsRequest
from p2pfleet.ports.bulk import AnswerInputs, BlobNotFound, PartialBlob, Swarm
from p2pfleet.ports.network import Ban, Connected, NetworkEvent, PageRoute, PeerGone

_REASON = "this node is offline"


class _NoTransfers:
    """The ``Bulk`` and ``InputPeers`` ports, where no source answers."""

    answer: AnswerInputs | None = None

    async def fetch(
        self, partial: PartialBlob, sources: Sequence[PeerId], swarm: Swarm = False
    ) -> PeerId:
        raise BlobNotFound(_REASON)

    async def fetch_several(self, refs: Sequence[BlobRef], source: PeerId) -> list[bytes | None]:
        return [None] * len(refs)

    async def ask(self, peer: PeerId, request: InputsRequest) -> tuple[int, ...]:
        return request.all_in(ABSENT)


class OfflineNetwork:
    """An ``OpenNetwork`` to which no peer ever connects."""

    addresses = told = through_pages = ()
    reachable = None
    copied = False
    places = 0

    def __init__(self) -> None:
        self.bulk = self.inputs = _NoTransfers()
        self.refused: dict[str, int] = {}
        _, self.events = trio.open_memory_channel[NetworkEvent](0)

    def peers(self) -> tuple[Connected, ...]:
        return ()

    async def send(self, peer: PeerId, data: bytes) -> None:
        raise PeerGone(_REASON)

    async def ask_machine(self, peer: PeerId) -> bytes | None:
        raise PeerGone(_REASON)

    async def put_record(self, key: str, data: bytes) -> bool:
        return False

    async def get_record(self, key: str) -> bytes | None:
        return None

    def refusals(self) -> dict[PeerId, str]:
        return {}

    refused_peers = refusals

    def bans(self) -> tuple[Ban, ...]:
        return ()

    def unban(self, who: PeerId | str) -> bool:
        return False

    async def announce(self, data: bytes) -> None: ...

    def leave(self, peer: PeerId, briefly: bool = False) -> None: ...

    def reconsider(self) -> None: ...

    def enter_at(self, addresses: Sequence[str]) -> None: ...

    def use_pages(self, routes: Sequence[PageRoute]) -> None: ...

    def hold_off(self, alone: bool) -> None: ...

    async def set_link(self, up: bool) -> None: ...

    def attend(self, wants: Sequence[PeerTarget]) -> None: ...

    def watch(self, peers: Sequence[PeerId]) -> None: ...

    def report(self, peer: PeerId, verdict: Verdict) -> None: ...

    def accompany(
        self, peers: Sequence[PeerId], report: Callable[[], Awaitable[bytes]]
    ) -> None: ...
