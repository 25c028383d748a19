"""libp2p's GossipSub, with bounds on what a stranger can make it store, send or compute."""

import hashlib
import logging
import math
from typing import Any, Protocol

import trio
from libp2p.exceptions import ParseError
from libp2p.network.stream.exceptions import StreamEOF
from libp2p.pubsub.gossipsub import GossipSub
from libp2p.pubsub.mcache import CacheEntry, MessageCache
from libp2p.pubsub.pb import rpc_pb2
from libp2p.pubsub.pubsub import Pubsub

from p2pfleet.adapters.network.guard.fault_isolation import describe, refused
from p2pfleet.adapters.network.guard.rate_limits import Budget
from p2pfleet.adapters.network.guard.scoring import Score

logger = logging.getLogger(__name__)

PROTOCOL = "/meshsub/1.1.0"
MAX_RPC_BYTES = 128 * 1024
_READ_BYTES = 64 * 1024
_RPC_COST_BYTES = 512
_MAX_VARINT_BYTES = 4
_MAX_MESSAGES_PER_RPC = 32
_MAX_IDS_PER_RPC = 256
_MAX_WANTED = 16
_MAX_BACKOFF_S = 3600
BEAT_S = 1
_CALM_BEAT_S = 5
_CALM_AFTER_S = 15.0


class Topic(Protocol):
    """Decides what is forwarded. ``received`` limits the bytes that each peer may send."""

    received: Budget

    def accepts(self, forwarder: Any, message: Any) -> bool:
        """Whether to forward a message."""
        ...


def message_id(message: Any) -> bytes:
    """The hash of the content: the same announcement is one message, whoever publishes it."""
    return hashlib.sha256(message.data).digest()


def next_framed(buffer: bytearray) -> bytes | None:
    """Remove and return the first varint-prefixed message of ``buffer``, if it is complete.

    Raises libp2p's ``ParseError`` for a length that is too large or malformed.
    """
    length = 0
    for at, byte in enumerate(buffer[:_MAX_VARINT_BYTES]):
        length |= (byte & 0x7F) << (7 * at)
        if byte < 0x80:
            if length > MAX_RPC_BYTES:
                raise ParseError(f"a gossip message of {length} bytes")
            end = at + 1 + length
            if len(buffer) < end:
                return None
            found = bytes(buffer[at + 1 : end])
            del buffer[:end]
            return found
    if len(buffer) >= _MAX_VARINT_BYTES:
        raise ParseError("a gossip message with an overlong length prefix")
    return None


class ContentCache(MessageCache):  # type: ignore[misc]
    """The library's message cache, under the ids that the rest of the router uses."""

    def put(self, msg: Any) -> None:
        mid = message_id(msg)
        if mid not in self.msgs:
            self.msgs[mid] = msg
            self.history[0].append(CacheEntry(mid, msg.topicIDs))


class Router(GossipSub):  # type: ignore[misc]
    """The GossipSub router, with bounds on what untrusted peers can grow or amplify."""

    fleet_topic: str
    score: Score
    disturbed_at: float = -math.inf

    def note_disturbance(self) -> None:
        """Return to the short heartbeat interval, because the mesh may need maintenance."""
        self.disturbed_at = trio.current_time()
        self.heartbeat_interval = BEAT_S

    def add_peer(self, peer_id: Any, protocol_id: Any) -> None:
        self.note_disturbance()
        super().add_peer(peer_id, protocol_id)

    def remove_peer(self, peer_id: Any) -> None:
        self.note_disturbance()
        super().remove_peer(peer_id)

    async def heartbeat(self) -> None:
        while True:
            try:
                await super().heartbeat()
            except Exception as error:
                logger.debug("heartbeat: %s", describe(error))
                await trio.sleep(self.heartbeat_interval)

    async def handle_rpc(self, rpc: Any, sender_peer_id: Any) -> None:
        control = self._filtered(rpc.control, sender_peer_id)
        if control is not None:
            await super().handle_rpc(rpc_pb2.RPC(control=control), sender_peer_id)

    def _filtered(self, control: Any, sender: Any) -> Any:
        """The part of a control message that concerns our topic, within bounds."""
        parts = (control.ihave, control.iwant, control.graft, control.prune)
        if sum(map(len, parts)) > _MAX_IDS_PER_RPC:
            refused(sender, "too much gossip control")
            return None
        topics = {one.topicID for one in (*control.ihave, *control.graft, *control.prune)}
        if topics - {self.fleet_topic}:
            refused(sender, "gossip control for a topic that is not ours")
            return None
        kept = rpc_pb2.ControlMessage()
        offered = [mid for one in control.ihave for mid in one.messageIDs]
        wanted = dict.fromkeys(mid for one in control.iwant for mid in one.messageIDs)
        if len(offered) > _MAX_IDS_PER_RPC or len(wanted) > _MAX_IDS_PER_RPC:
            refused(sender, "too many message ids")
            return None
        if offered:
            kept.ihave.add(topicID=self.fleet_topic, messageIDs=offered[:_MAX_WANTED])
        if wanted:
            kept.iwant.add(messageIDs=list(wanted)[:_MAX_WANTED])
        if control.graft:
            kept.graft.add(topicID=self.fleet_topic)
        if control.prune:
            backoff = min(control.prune[0].backoff, _MAX_BACKOFF_S)
            kept.prune.add(topicID=self.fleet_topic, backoff=backoff)
        return kept

    async def publish(self, msg_forwarder: Any, pubsub_msg: Any) -> None:
        self.note_disturbance()
        await super().publish(msg_forwarder, pubsub_msg)
        # Only the adaptive mode, which is off, ever takes something out of this again.
        self.recent_message_deliveries.clear()

    async def _maintain_mesh_quality(self, topic: str) -> None:
        """Prune graylisted peers, and notify them. libp2p's version changes the mesh silently."""
        for identity in [one for one in self.mesh.get(topic, ()) if self.score.graylisted(one)]:
            self.mesh[topic].discard(identity)
            await self.emit_prune(topic, identity, False, False)
        # This ends each heartbeat. Heartbeats are most of an idle node's work, so a quiet, full
        # mesh has fewer of them, while its scores decay at the same rate.
        met = len(self.mesh.get(topic, ())) >= self.degree_low
        if met and trio.current_time() - self.disturbed_at > _CALM_AFTER_S:
            self.heartbeat_interval = _CALM_BEAT_S
            for _ in range(_CALM_BEAT_S - BEAT_S):
                self.score.fade()

    def _check_equivocation(self, msg: Any) -> bool:
        """Ids are content hashes; a sequence number that comes again means nothing."""
        return True


class Reader(Pubsub):  # type: ignore[misc]
    """libp2p's pubsub with our reader, which checks messages in order and raises nothing."""

    fleet: Topic

    async def continuously_read_stream(self, stream: Any) -> None:
        identity = stream.muxed_conn.peer_id
        buffer = bytearray()
        while self.manager.is_running:
            # The library reads a length byte by byte and answers each read with a window update:
            # under a flood that was a seventh of all CPU.
            try:
                data = await stream.read(_READ_BYTES)
            except StreamEOF:
                return
            if not data:
                return
            buffer += data
            received = self.fleet.received[identity.to_bytes()]
            await trio.sleep(received.owe(len(data)))
            while (framed := next_framed(buffer)) is not None:
                rpc = rpc_pb2.RPC()
                rpc.ParseFromString(framed)
                # A signed address record rides on every message; verifying it is most of the cost
                # of a delivery, and addresses come from identify and the DHT.
                rpc.ClearField("senderRecord")
                await self._take(rpc, identity)
                # Empty messages cost work too, and one read may bring thousands.
                await trio.sleep(received.owe(_RPC_COST_BYTES))

    async def _take(self, rpc: Any, identity: Any) -> None:
        if len(rpc.publish) > _MAX_MESSAGES_PER_RPC or len(rpc.subscriptions) > 16:
            refused(identity, "too much in one gossip message")
            return
        for subscription in rpc.subscriptions:
            self.handle_subscription(identity, subscription)
        for message in rpc.publish:
            await self.push_msg(identity, message)
        if rpc.HasField("control"):
            await self.router.handle_rpc(rpc, identity)

    async def push_msg(self, msg_forwarder: Any, msg: Any) -> None:
        try:
            own = msg_forwarder == self.my_id
            if not self._is_msg_seen(msg) if own else self.fleet.accepts(msg_forwarder, msg):
                self._mark_msg_seen(msg)
                await self.router.publish(msg_forwarder, msg)
        except Exception as error:
            refused(msg_forwarder, f"announcement: {describe(error)}")
