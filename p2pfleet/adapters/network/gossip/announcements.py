"""Gossip: how an announcement, such as a new job, reaches every node. Start reading here.

The problem
-----------
A publisher is connected to a few nodes, and all must hear of its job. Flooding would do that, but
would also let one stranger make the whole network carry and verify its junk.

The invariant
-------------
A node forwards an announcement only after it has accepted it itself. So an invalid one travels a
single hop, and the peer that sent it is the one to blame.

Why the rule keeps it
---------------------
1. The router (``router.py``) asks :meth:`Announcements.accepts` before it forwards anything. The
   checks go from cheap to dear: size, duplicates and the sender's rate come before any signature.
2. A wrong signature is *Forged*. For any other message, the core gives one of three verdicts.
   *Accept* forwards it, and queues it for this node. *Reject* is for what no honest node would
   forward: like a forgery, it is dropped and counts towards a ban of the sender
   (``guard/bans.py``). *Ignore* is for bad luck, such as a late message: it is dropped, bans
   nobody, and is not remembered, so the same message may be accepted later.
3. A message's id is the hash of its content, so publishing a recent message again under another key
   spreads nothing. Only accepted messages are marked as seen, so a forged copy hides no valid one.
4. For a flood, only the messages' author is reported, since an honest forwarder cannot help it.

Gossip promises no delivery, and nothing depends on it. Peers exchange summaries of what they have,
and send each other what is missing (``core/state/node/repair.py``). A delivery costs about ten
milliseconds of CPU, so gossip carries only small, rare announcements. Claims and votes go directly
to the participants of their job.
"""

import logging
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import trio
from libp2p.pubsub.validators import signature_validator
from libp2p.tools.anyio_service import background_trio_service

from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.gossip.router import (
    BEAT_S,
    MAX_RPC_BYTES,
    PROTOCOL,
    ContentCache,
    Reader,
    Router,
    message_id,
)
from p2pfleet.adapters.network.guard.fault_isolation import contain_tasks, describe, refused
from p2pfleet.adapters.network.guard.rate_limits import AddressGroups, Budget
from p2pfleet.adapters.network.guard.scoring import Score, parameters
from p2pfleet.adapters.network.identity import peer_of
from p2pfleet.adapters.network.patches import replace
from p2pfleet.core.errors import Accept, Forged, Ignore, Reject, Verdict
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.rates.token_bucket import TokenBucket
from p2pfleet.core.wire.names import MAX_ANNOUNCEMENT_BYTES
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.network import Announced, NetworkEvent, Validator

logger = logging.getLogger(__name__)

_MAX_HEADER_BYTES = 512
_MEND_S = 15.0
_MAX_WAITING = 64
_FLOOD = 64


class Announcements:
    """The announcements topic of one network."""

    def __init__(
        self,
        config: NetworkConfig,
        host: Any,
        topic: str,
        validator: Validator,
        clock: Clock,
        events: trio.MemorySendChannel[NetworkEvent],
        report: Callable[[PeerId, Verdict], None],
        ours: Callable[[], list[Any]],
        places: AddressGroups,
        useless: Budget,
        rejects: Callable[[PeerId], int],
    ) -> None:
        """``useless`` limits messages that are not accepted. ``rejects`` counts a peer's recent
        Rejects on any protocol."""
        self._ours = ours
        self._topic = topic
        self._validator = validator
        self._events = events
        self._report = report
        self._useless = useless
        self._rates = Budget(places, config.announcements_per_s, config.announcements_burst)
        self._own_rate = TokenBucket(
            config.announcements_per_s, config.announcements_burst, trio.current_time
        )
        self._floods = Budget(places, config.announcements_per_s, _FLOOD)
        self.received = Budget(places, config.gossip_bytes_per_s, config.gossip_bytes_per_s)
        self._waiting: deque[Announced] = deque(maxlen=_MAX_WAITING)
        self._arrived = trio.Event()
        self._router = Router(
            protocols=[PROTOCOL],
            degree=6,
            degree_low=4,
            degree_high=12,
            heartbeat_interval=BEAT_S,
            do_px=False,
            adaptive_gossip_enabled=False,
            spam_protection_enabled=False,
            eclipse_protection_enabled=False,
            score_params=parameters(rejects),
        )
        self.score = self._router.score = Score(self._router.scorer, topic)
        self._router.fleet_topic = topic
        replace(self._router, "mcache", ContentCache(3, 5))
        self._pubsub = Reader(
            host,
            self._router,
            strict_signing=True,
            msg_id_constructor=message_id,
            # An Ignore depends on the moment: no verdict is remembered.
            validation_cache_ttl=-1,
            validation_cache_size=8,
            max_inbound_rpc_size=MAX_RPC_BYTES,
            max_subscriptions_per_peer=4,
            allowed_topics={topic},
        )
        self._pubsub.fleet = self
        # libp2p counts from the time in seconds, so a quick restart would reuse numbers.
        replace(self._pubsub, "counter", clock.wall_ms() * 1_000_000)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the gossip services for as long as the context lasts."""
        async with background_trio_service(self._router) as router:
            contain_tasks(router)
            async with background_trio_service(self._pubsub) as pubsub:
                contain_tasks(pubsub)
                await self._pubsub.wait_until_ready()
                await self._pubsub.subscribe(self._topic)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._mend)
                    nursery.start_soon(self._hand_over)
                    yield
                    nursery.cancel_scope.cancel()

    async def _mend(self) -> None:
        """Reopen gossip streams that have failed, which libp2p does not do."""
        while True:
            await trio.sleep(_MEND_S)
            for identity in self._ours():
                if identity not in self._pubsub.peers:
                    self._pubsub._schedule_peer_stream_retry(identity)

    async def publish(self, data: bytes) -> None:
        """Gossip one announcement. Lossy."""
        assert 0 < len(data) <= MAX_ANNOUNCEMENT_BYTES
        if not self._own_rate.take():
            # Peers would drop it and penalize this node. The core announces it again later.
            logger.debug("dropped one of this node's announcements: too many at once")
            return
        await self._pubsub.publish(self._topic, data)

    def wanted(self, forwarder: Any, message: Any) -> bool:
        """The cheap checks, before any signature is verified."""
        if list(message.topicIDs) != [self._topic]:
            refused(forwarder, "announcement on a topic that is not ours")
            return False
        overhead = message.ByteSize() - len(message.data)
        if not 0 < len(message.data) <= MAX_ANNOUNCEMENT_BYTES or overhead > _MAX_HEADER_BYTES:
            refused(forwarder, f"announcement of {message.ByteSize()} bytes")
            peer = peer_of(forwarder)
            if peer is not None:
                self._report(peer, Reject("announcement too large"))
            return False
        if self._pubsub.seen_messages.has(message_id(message)):
            return False
        key = forwarder.to_bytes()
        if not self._rates[key].take() or self._useless[key].owe(0) > 0:
            refused(forwarder, "announces too much")
            peer = peer_of(forwarder)
            # Only the author is blamed for a flood, never a peer that forwards it.
            if peer is not None and message.from_id == key and not self._floods[key].take():
                self._report(peer, Reject("floods announcements"))
            return False
        if not self.score.heard(forwarder):
            refused(forwarder, "sent too many invalid announcements")
            return False
        return True

    def accepts(self, forwarder: Any, message: Any) -> bool:
        """Validate a message, cheapest checks first; return whether to forward it. Never raises."""
        peer = peer_of(forwarder)
        if peer is None or not self.wanted(forwarder, message):
            return False
        verdict = self._verdict(peer, message)
        self.score.judged(forwarder, verdict)
        if not isinstance(verdict, Accept):
            refused(forwarder, f"announcement: {verdict.reason}")
            self._report(peer, verdict)
            return False
        self._waiting.append(Announced(peer, bytes(message.data)))
        self._arrived.set()
        return True

    def _verdict(self, peer: PeerId, message: Any) -> Verdict:
        try:
            signed = signature_validator(message)
        except Exception as error:  # libp2p raises many kinds for a malformed key
            return Forged(f"the announcement's key cannot be used: {describe(error)}")
        if not signed:
            return Forged("the announcement's signature does not match")
        if message.from_id == self._pubsub.my_id.to_bytes():
            return Ignore("an announcement of this node's own")
        try:
            return self._validator(peer, bytes(message.data))
        except Exception as error:
            logger.error("the announcement validator failed: %s", describe(error))
            return Ignore("the validator failed")

    async def _hand_over(self) -> None:
        """Move announcements to the event channel. While it is full, the oldest are dropped."""
        while True:
            while self._waiting:
                await self._events.send(self._waiting.popleft())
            self._arrived = trio.Event()
            await self._arrived.wait()
